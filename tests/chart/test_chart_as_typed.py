"""The chart accepts values in the forms that people write, or explains what is wrong with them."""

import json
import re
import subprocess
from typing import Any, Final

import pytest
import yaml

from emulator.chart import ChartError, given
from tests.chart.charts import CHART, HELMS, REPOSITORY, SCHEMA, ours
from tests.clients import helm

TYPED: Final = """
imagePullSecrets: [registry]
worker:
  podLabels: &labels {scraped: true, cost-center: 12345678, rank: 0}
  podAnnotations: *labels
  warmUpPods: {labels: *labels, annotations: *labels, pullSecrets: [{name: registry}]}
  env: &env [{name: BYTES, value: 10737418240}, {name: DEBUG, value: false}]
  extraArgs: &flags [--seconds, 30]
modelManager:
  {podLabels: *labels, podAnnotations: *labels, env: *env, extraArgs: *flags, maxUnavailable: "2",
   kubeletDir: /data/kubelet/, rootPath: /data//kubelet/models/, requiredMount: /data/,
   networkPolicy: {scrapers: [{podSelector: {}}]}}
monitoring:
  podMonitor: {enabled: true, labels: *labels}
  rules: {enabled: true, labels: *labels}
  dashboard: {enabled: true, labels: *labels, annotations: *labels}
"""
EXACT: Final = """
imagePullSecrets: [{name: registry}]
worker:
  podLabels: &labels {scraped: "true", cost-center: "12345678", rank: "0"}
  podAnnotations: *labels
  warmUpPods: {labels: *labels, annotations: *labels, pullSecrets: [registry]}
  env: &env [{name: BYTES, value: "10737418240"}, {name: DEBUG, value: "false"}]
  extraArgs: &flags [--seconds, "30"]
modelManager:
  {podLabels: *labels, podAnnotations: *labels, env: *env, extraArgs: *flags, maxUnavailable: 2,
   kubeletDir: /data/kubelet, rootPath: /data/kubelet/models, requiredMount: /data,
   networkPolicy: {scrapers: [{podSelector: {}}]}}
monitoring:
  podMonitor: {enabled: true, labels: *labels}
  rules: {enabled: true, labels: *labels}
  dashboard: {enabled: true, labels: *labels, annotations: *labels}
"""
QUOTE: Final = "Put it in quotes, or use --set-string"
REFUSED: Final = {
    "image.tag=1.10": QUOTE,
    "image.tag=1234567": QUOTE,
    "modelManager.nodeSelector.gpu=on": QUOTE,
    "modelManager.nodeSelector={node.labels.example/gpu: true}": QUOTE,
    "modelManager.tolerations=[{key: gpu, value: true}]": QUOTE,
    "volumeWebhook.namespaceSelector.matchLabels.models=yes": QUOTE,
    "volumeWebhook.namespaceSelector.matchExpressions=[{values: [1]}]": QUOTE,
    "worker.podLabels.version=1.10": QUOTE,
    "worker.env=[{name: ID, value: 12345678901234567890}]": QUOTE,
    "modelManager.kubeletDir=kubelet": "absolute path",
    "modelManager.kubeletDir=": "absolute path",
    "modelManager.rootPath=/": "a folder below /",
    "modelManager.rootPath=/var/../etc": "without the steps",
    "modelManager.rootPath=/var/lib/kubelet/": "not kubelet's",
    "modelManager.requiredMount=var/lib": "absolute path",
    "modelManager.maxUnavailable=0": "from 1 up",
    "modelManager.maxUnavailable=many": "a percentage",
    "modelManager.startupTaint=not-ready=true:NoExecute": "without its value and effect",
    "modelManager.env={HTTP_PROXY: proxy}": "must be a list",
    "monitoring.podMonitor.enabled=true": "needs modelManager.networkPolicy.scrapers",
    "monitoring.podMonitor.interval=30": "with its unit",
    "monitoring.rules.runbook=wiki.example/alerts": "begins with http",
    "monitoring.rules.labels={app.kubernetes.io/name: mine}": "the chart's own label",
    "publicApi.port=443": "not root",
    "worker.resources.limits.memory=1GB": "such as 512Mi",
    "worker.resources.limits.memory=${MEMORY}": "such as 512Mi",
    "worker.env=[{name: HF_ENDPOINT}]": "put GPUSTACK_MODEL_ARTIFACT_HUGGINGFACE_ENDPOINT into",
    "worker.env=[{name: HUGGINGFACE_ENDPOINT}]": "ARTIFACT_HUGGINGFACE_ENDPOINT into",
    "worker.env=[{name: MODELSCOPE_ENDPOINT}]": "ARTIFACT_MODELSCOPE_ENDPOINT into",
    "worker.env=[{name: AWS_CA_BUNDLE}]": "put GPUSTACK_MODEL_ARTIFACT_CA_BUNDLE into",
    "modelManager.env=[{name: MODELSCOPE_DOMAIN}]": "MODELSCOPE_ENDPOINT into worker.env",
    "global.imageRegistery=mirror.example": "set global.imageRegistry",
    "worker.extraArgs=[--log-level debug]": "--FLAG=VALUE",
    "worker.env=[{name: KUBERNETES_POD_NAMESPACE}]": "the chart's own variable",
    "worker.podLabels={app.kubernetes.io/component: mine}": "the chart's own label",
    "worker.warmUpPods.labels.team=on call": "a label's value",
    "worker.warmUpPods.labels={kueue.x-k8s.io/queue-name: a}": "out of queues",
}


def template(major: str, values: str, *flags: str) -> str:
    """Return what Helm renders, hooks included. Raises ChartError with Helm's message."""
    command = [helm(major), "template", "a", str(CHART), "-f", "-", *flags]
    command.append(f"--set=image.repository={REPOSITORY}")
    done = subprocess.run(command, input=values, capture_output=True, text=True, check=False)  # noqa: S603 - our own chart
    if done.returncode:
        raise ChartError(done.stderr)
    return done.stdout


def with_helm(values: dict[str, Any]) -> str:
    return template("4", json.dumps(values))


def test_the_emulator_accepts_common_spellings_of_values() -> None:
    assert ours(yaml.safe_load(TYPED)) == ours(yaml.safe_load(EXACT))


@pytest.mark.parametrize("major", HELMS)
def test_helm_accepts_common_spellings_of_values(major: str) -> None:
    """Unquoted numbers, booleans and the like render as their exact forms do, also with --set."""
    port = "worker.podAnnotations.port=9443"
    assert template(major, TYPED, "--set", port) == template(major, EXACT, "--set-string", port)


def test_variables_and_annotations_arrive_unchanged() -> None:
    secret = {"name": "B", "valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}}}
    text = 'two\n  "lines": \\ é\n'
    variables = [{"name": "A", "value": text}, secret, {"name": "C"}]
    objects = ours({"worker": {"env": variables, "podAnnotations": {"on": text}}})
    pod = objects["Deployment gpustack-delivery-worker"]["spec"]["template"]
    assert pod["spec"]["containers"][0]["env"][-3:] == variables
    assert pod["metadata"]["annotations"]["on"] == text


@pytest.mark.parametrize(
    ("value", "field", "entries"),
    [
        ("podAnnotations", "annotations", {"logs.example/add.labels.team": "on call"}),
        ("podLabels", "labels", {"team": "${REPLACED_AFTER_RENDERING}"}),
    ],
)
def test_text_that_kubernetes_checks_is_passed_on(
    value: str, field: str, entries: dict[str, str]
) -> None:
    worker = ours({"worker": {value: entries}})["Deployment gpustack-delivery-worker"]
    assert entries.items() <= worker["spec"]["template"]["metadata"][field].items()


@pytest.mark.parametrize("setting", REFUSED)
@pytest.mark.parametrize(
    "engine", [ours, pytest.param(with_helm, marks=pytest.mark.needs("helm-4"))]
)
def test_a_refusal_names_the_value_and_the_cause(engine: Any, setting: str) -> None:
    name = setting.partition("=")[0]
    with pytest.raises(ChartError, match=f"{name}.*{re.escape(REFUSED[setting])}"):
        engine(given([], [setting]))


def test_the_schema_has_no_rule_that_helm_cannot_explain() -> None:
    """values.schema.json avoids keywords such as `pattern`, whose errors in Helm are cryptic."""
    assert not re.findall(r'"(pattern|not|anyOf|oneOf|propertyNames)":', json.dumps(SCHEMA))
