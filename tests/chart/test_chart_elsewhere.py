"""The chart on managed clusters, beside the Cluster Autoscaler, and under a parent chart."""

import json
import shutil
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from tests.chart.charts import CHART, HELMS, OWN_AFFINITY, RELEASE, VALUES, ours, with_image
from tests.chart.test_chart_in_production import ENGINES, pod, run_helm, uninstall_jobs

SAFE_TO_EVICT: Final = "cluster-autoscaler.kubernetes.io/safe-to-evict"
REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
FARGATE: Final = {"eks.amazonaws.com/compute-type": "fargate"}
VIRTUAL: Final = {"type": "virtual-kubelet"}


def of_kind(objects: dict[str, Any], kind: str) -> list[Any]:
    return [one for one in objects.values() if one["kind"] == kind]


@pytest.mark.parametrize(
    ("values", "classes"),
    [
        ({}, ["system-cluster-critical", "system-node-critical"]),
        ({"worker": {"enabled": False}}, ["system-node-critical"]),
        ({"worker": {"priorityClassName": "system-node-critical"}}, ["system-node-critical"]),
        ({"modelManager": {"priorityClassName": "own"}}, ["system-cluster-critical"]),
    ],
)
def test_the_quota_covers_our_system_classes_and_limits_nothing(
    values: dict[str, Any], classes: list[str]
) -> None:
    """The ResourceQuota selects the system PriorityClasses that our Pods use, and has no limit.

    A limit would also count and refuse the other Pods of these classes in the namespace.
    """
    (quota,) = of_kind(ours(values), "ResourceQuota")
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": classes}
    assert quota["spec"] == {"scopeSelector": {"matchExpressions": [scope]}}


@pytest.mark.parametrize("values", [{"priorityClassQuota": False}, VALUES["everything set"]])
def test_no_quota_is_rendered_if_it_is_unwanted_or_needless(values: dict[str, Any]) -> None:
    """There is no ResourceQuota if it is disabled, or if our Pods have no PriorityClass."""
    assert not of_kind(ours(values), "ResourceQuota")


def annotations(workload: Any) -> dict[str, str]:
    return dict(workload["spec"]["template"]["metadata"]["annotations"])


@pytest.mark.parametrize("engine", ENGINES)
def test_the_autoscaler_may_move_the_worker_and_leaves_the_plugin(engine: Any) -> None:
    """The autoscaler annotations are merged with the user's, which take precedence."""
    own = {"podAnnotations": {"owner": "us"}}
    found = engine({"worker": own, "modelManager": own})
    (worker,), (plugin,) = of_kind(found, "Deployment"), of_kind(found, "DaemonSet")
    assert annotations(worker) == {SAFE_TO_EVICT: "true", "owner": "us"}
    assert annotations(plugin)["cluster-autoscaler.kubernetes.io/enable-ds-eviction"] == "false"
    (held,) = of_kind(engine({"worker": {"podAnnotations": {SAFE_TO_EVICT: False}}}), "Deployment")
    assert annotations(held) == {SAFE_TO_EVICT: "false"}


@pytest.mark.needs("helm-4")
def test_the_uninstall_job_does_not_block_scale_down() -> None:
    """The Job's Pod is marked safe to evict, which by default a Pod with an emptyDir is not."""
    (job,) = uninstall_jobs({})
    assert annotations(job)[SAFE_TO_EVICT] == "true"


def admits(affinity: dict[str, Any], labels: dict[str, str], name: str = "any") -> bool:
    """Return whether a node matches a required affinity that uses only In and NotIn."""
    facts = labels | {"metadata.name": name}
    for term in affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]:
        rules = [*term.get("matchExpressions", ()), *term.get("matchFields", ())]
        met = [
            (facts.get(one["key"]) in one["values"]) == (one["operator"] == "In") for one in rules
        ]
        if met and all(met):
            return True
    return False


def test_the_plugin_avoids_nodes_that_run_no_daemon_sets() -> None:
    """The affinity excludes Fargate and virtual nodes, but not those of EKS Auto Mode."""
    affinity = pod({}, "DaemonSet")["affinity"]
    assert admits(affinity, {})
    assert admits(affinity, {"eks.amazonaws.com/compute-type": "auto"})
    assert not admits(affinity, FARGATE)
    assert not admits(affinity, VIRTUAL)


def test_a_custom_affinity_is_kept_and_excludes_nodes_without_daemon_sets() -> None:
    """The plugin runs on the nodes of the user's affinity, except for Fargate and virtual nodes.

    Affinity terms are ORed, so the exclusion must be part of each of the user's terms.
    """
    affinity = pod({"modelManager": {"affinity": OWN_AFFINITY}}, "DaemonSet")["affinity"]
    assert admits(affinity, {"pool": "gpu"})
    assert admits(affinity, {}, "own")
    assert not admits(affinity, {})
    assert not admits(affinity, {"pool": "gpu"} | FARGATE)
    assert not admits(affinity, VIRTUAL, "own")
    assert affinity["nodeAffinity"].keys() == OWN_AFFINITY["nodeAffinity"].keys()


@pytest.mark.parametrize("name", ["everything set", "watched", "volumes completed"])
def test_the_override_replaces_the_releases_name_everywhere_but_in_labels(name: str) -> None:
    """`fullnameOverride` renames the objects, and the flags, roles and webhooks that name them."""
    renamed = json.dumps(ours(VALUES[name] | {"fullnameOverride": "other"}, release="shop"))
    label = '"app.kubernetes.io/instance": "{}"'
    expected = json.dumps(ours(VALUES[name], release="other"))
    assert renamed == expected.replace(label.format("other"), label.format("shop"))


@pytest.mark.parametrize("major", HELMS)
def test_the_chart_is_a_dependency_under_an_alias(major: str, tmp_path: Path) -> None:
    """As a subchart it avoids the parent's names, obeys its condition, and reads global values."""
    shutil.copytree(CHART, tmp_path / "charts" / RELEASE)
    dependency = {"name": RELEASE, "version": "*", "alias": "models", "condition": "models.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))

    def rendered(own: dict[str, Any]) -> list[Any]:
        values = {
            "global": {"imageRegistry": "mirror.example", "team": "a"},
            "models": with_image(own),
        }
        arguments = ("template", "1.shop", str(tmp_path), "--kube-version=1.33.0")
        status, _, text = run_helm(major, *arguments, values=values).partition("\n")
        assert status == "exit 0", text
        return [one for one in yaml.safe_load_all(text) if one]

    assert rendered({"enabled": False}) == []
    objects = rendered({"fullnameOverride": "delivery"})
    assert not [one for one in objects if "shop" in one["metadata"]["name"]]
    # doctor finds an installation by this label, which must not follow the alias.
    assert {one["metadata"]["labels"]["app.kubernetes.io/name"] for one in objects} == {RELEASE}
    (worker,) = (one for one in objects if one["kind"] == "Deployment")
    assert worker["metadata"]["name"] == "delivery-worker"
    assert worker["spec"]["template"]["spec"]["containers"][0]["image"].startswith(
        "mirror.example/"
    )
