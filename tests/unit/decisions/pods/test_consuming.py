"""The volumes and the node preference of the Pods of ModelDeployments and Instances."""

import copy
from typing import Any

import pytest

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.decisions.pods.consuming import (
    CONSUMER_LABEL,
    MODELS_ANNOTATION,
    MountedArtifact,
    PodOwner,
    has_other_model,
    models_of,
    render,
    template_problem,
)
from gpustack_delivery.decisions.pods.preference import (
    PREFERRED,
    TOPOLOGY_ANNOTATION,
)
from tests.unit.api_types.wrong_values import variants

DIGEST = "sha256:" + "12" * 32
OWNER = PodOwner(MODEL_DEPLOYMENTS, Metadata("serve", "team-a", uid="u-9"))
TEMPLATE: dict[str, Any] = {
    "metadata": {"labels": {"app": "x"}},
    "spec": {
        "initContainers": [{"name": "first"}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "own", "mountPath": "/own"}]}],
        "volumes": [{"name": "own", "emptyDir": {}}],
    },
}


def use(source: dict[str, Any], name: str = "model") -> MountedArtifact:
    """Return a `MountedArtifact` for a resolved artifact with this source."""
    resolved = {"manifestDigest": DIGEST, "resolvedTime": "2026-01-01T00:00:00Z"}
    body = {
        "metadata": {"name": "tiny", "namespace": "team-a", "uid": "u-1"},
        "spec": {"source": source},
        "status": {"resolved": resolved},
    }
    return MountedArtifact(name, "/model", ModelArtifact.from_wire(body))


HUB = use({"huggingFace": {"repository": "acme/tiny"}})
CLAIM = use({"persistentVolumeClaim": {"claimName": "c", "path": "a/b"}}, "claimed")
IMAGE = use({"image": {"reference": "r@sha256:" + "0" * 64}}, "imaged")


def preferred(pod: dict[str, Any]) -> Any:
    """Return a Pod's preferred node affinity terms."""
    affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
    return affinity.get("preferredDuringSchedulingIgnoredDuringExecution", [])


def test_every_source_has_its_own_volume() -> None:
    """The plugin mounts hub artifacts; claims and images are mounted without it."""
    before = copy.deepcopy(TEMPLATE)
    pod = render(OWNER, "serve-0", TEMPLATE, [HUB, CLAIM, IMAGE], {})
    assert before == TEMPLATE
    own, hub, claim, image = pod["spec"]["volumes"]
    assert own == {"name": "own", "emptyDir": {}}
    assert hub["csi"]["volumeAttributes"]["artifactUID"] == "u-1"
    assert claim["persistentVolumeClaim"] == {"claimName": "c", "readOnly": True}
    assert image["image"]["reference"].startswith("r@")
    for container in (*pod["spec"]["initContainers"], *pod["spec"]["containers"]):
        mounts = {mount["name"]: mount for mount in container["volumeMounts"]}
        assert mounts["model"]["readOnly"]
        assert mounts["claimed"]["subPath"] == "a/b"
    assert pod["metadata"]["labels"] == {
        "app": "x",
        CONSUMER_LABEL: "modeldeployments",
        "worker.gpustack.ai/pull-early": "true",
    }
    assert pod["metadata"]["ownerReferences"][0]["controller"]
    assert not preferred(pod)


def test_a_pod_that_webhooks_have_changed_is_outdated_only_by_another_model() -> None:
    uses = [HUB, CLAIM, IMAGE]
    pod = render(OWNER, "p", TEMPLATE, uses, {})
    pod["spec"]["containers"].insert(0, {"name": "proxy"})
    pod["spec"]["volumes"][-1]["image"]["reference"] = "mirror/r"
    assert not any(has_other_model(models_of(pod), TEMPLATE, one) for one in uses)
    for one in uses:
        other = use({"persistentVolumeClaim": {"claimName": "c", "path": "a"}}, one.name)
        assert has_other_model(models_of(pod), TEMPLATE, other)


@pytest.mark.parametrize("annotations", [{}, {MODELS_ANNOTATION: "[damaged"}])
def test_without_its_annotation_a_pod_is_judged_only_by_our_volume(
    annotations: dict[str, str],
) -> None:
    pod = render(OWNER, "p", TEMPLATE, [HUB, CLAIM, IMAGE], {})
    pod["metadata"]["annotations"] = annotations
    assert models_of(pod) == {"model": DIGEST}
    pod["spec"]["volumes"][1]["csi"]["driver"] = "another"
    assert models_of(pod) == {}


def test_a_templates_own_volume_outdates_no_pod() -> None:
    """Under Engine delivery it may be named `model`. The template may be a copy of another Pod."""
    own = {"name": "model", "persistentVolumeClaim": {"claimName": "cache"}}
    metadata = {"annotations": {MODELS_ANNOTATION: '{"model":"copied"}'}}
    template = {"metadata": metadata, "spec": TEMPLATE["spec"] | {"volumes": [own]}}
    assert models_of(render(OWNER, "p", template, [], {})) == {}
    assert not has_other_model({"model": "sha256:other"}, template, HUB)


def test_one_affinity_term_per_digest_except_under_kueue() -> None:
    hosts = {DIGEST: ["a", "b"]}
    twice = [HUB, MountedArtifact("again", "/again", HUB.artifact)]
    _, term = preferred(render(OWNER, "p", TEMPLATE, twice, hosts))
    assert term["preference"]["matchExpressions"][0]["values"] == ["a", "b"]
    annotated = {**TEMPLATE, "metadata": {"annotations": {TOPOLOGY_ANNOTATION: "rack"}}}
    assert not preferred(render(OWNER, "p", annotated, twice, hosts))
    assert not preferred(render(OWNER, "p", TEMPLATE, [CLAIM], hosts))


@pytest.mark.parametrize(("weights", "ours"), [((), 50), ((100,), 50), ((80, 7, 20), 7)])
def test_our_affinity_term_ranks_below_all_others(weights: tuple[int, ...], ours: int) -> None:
    """The preference for nodes that have the model comes last, and outweighs no other term.

    Karpenter treats the heaviest term as a requirement, and the first one among equals.
    """
    zone = {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}
    own = [{"weight": weight, "preference": zone} for weight in weights]
    template = {"spec": TEMPLATE["spec"] | {"affinity": {"nodeAffinity": {PREFERRED: own}}}}
    *others, last = preferred(render(OWNER, "p", template, [HUB], {DIGEST: ["a"]}))
    assert others == (own or [{"weight": 51, "preference": {}}])
    assert last["weight"] == ours


WRONG: tuple[Any, ...] = (None, "x", 5, True, [], {}, [5], ["x"], {"a": 5}, [None], [[]])


def test_any_template_is_either_reported_as_invalid_or_rendered() -> None:
    full = copy.deepcopy(TEMPLATE)
    full["metadata"]["annotations"] = {"a": "b"}
    preferred_terms = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1}]}
    full["spec"]["affinity"] = {"nodeAffinity": preferred_terms}
    problems = 0
    for path, template in variants(full, WRONG):
        problem = template_problem(template)
        if problem:
            problems += 1
            assert problem.startswith(f"template.{path[0]}")
        else:
            pod = render(OWNER, "p", template, [HUB, CLAIM], {DIGEST: ["host"]})
            assert pod["spec"]["volumes"][-1]["name"] == "claimed"
    assert problems > 40
    assert template_problem(full) is None
    assert template_problem({}) is None
