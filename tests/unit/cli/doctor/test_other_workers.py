"""`doctor` names a second worker, and gives no advice that would harm gpustack-operator."""

from typing import Any

import pytest

from conformance.embedded import CHART, Embedded
from emulator import Cluster
from tests.unit.cli.doctor.test_cluster import run_doctor

OURS = "Deployment gpustack-system/gpustack-delivery-worker"
WEBHOOKS = {
    "apiVersion": "admissionregistration.k8s.io/v1",
    "kind": "ValidatingWebhookConfiguration",
    "metadata": {"name": "gpustack-worker-validation"},
}


def deployment(name: str, labels: dict[str, str]) -> dict[str, Any]:
    labels = {f"app.kubernetes.io/{key}": value for key, value in labels.items()}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "x"}]}}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "default", "labels": labels},
        "spec": {"selector": {"matchLabels": labels}, "template": pod},
    }


OPERATOR = deployment("theirs", {"part-of": "gpustack-operator", "component": "operator"})
RELEASE = deployment("again", {"name": "gpustack-delivery", "component": "worker"})


@pytest.mark.parametrize(
    ("other", "named"),
    [
        (OPERATOR, "gpustack-operator (Deployment default/theirs)"),
        (WEBHOOKS, "gpustack-operator (ValidatingWebhookConfiguration gpustack-worker-validation)"),
        (RELEASE, "Deployment default/again"),
    ],
)
def test_a_second_worker_is_reported_without_advice_to_overwrite_its_crds(
    other: dict[str, Any], named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with Cluster() as cluster:
        Embedded(cluster).install()
        cluster.apply(other)
        output = run_doctor(cluster, capsys)
    assert named in output["other workers"]
    assert OURS in output["other workers"]
    assert ("definitions" in output) == (other is RELEASE)


def test_the_operator_alone_is_no_problem(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster() as cluster:
        cluster.apply(CHART / "crds")
        cluster.apply([OPERATOR, WEBHOOKS])
        output = run_doctor(cluster, capsys)
    assert output["other workers"] == ""
    assert not output.keys() & {"definitions", "worker", "leader", "webhooks", "Settings"}
    assert output.keys() > {"hubs", "Pods"}
