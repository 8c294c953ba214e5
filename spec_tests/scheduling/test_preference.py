"""scheduling#placement-of-node-delivered-models: which nodes a Pod asks for."""

from collections.abc import Callable
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.consumers import (
    TEMPLATE,
    Created,
    deploy,
    instance,
    preferred,
    rendered,
    report_model,
)
from spec_tests.contract import one_file
from spec_tests.judging import WITH_ADDITION
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only
from spec_tests.targets import Inapplicable
from spec_tests.warming import PrefetchWorld, registered

pytestmark = pytest.mark.worker

NODES: Final = ("node-a", "node-b", "node-c")
MANY_NODES: Final = tuple(f"node-{number:02d}" for number in range(19))


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a world of three nodes."""
    return registered(worlds, NODES).world


@pytest.fixture
def artifact(world: World) -> Artifact:
    """Give a resolved artifact."""
    return world.artifact()


@pytest.mark.rule("SC-PRF-01")
def test_each_digest_with_a_holder_adds_one_term(world: World, artifact: Artifact) -> None:
    """An Instance mounts two artifacts of one digest, one of another, and one that no node holds.
    Its Pod must get one preferred term for each held digest, with the holder's hostname label.
    """
    world.artifact("twin")
    repository = world.repository("acme/other", one_file("a.bin", b"other"))
    other = world.artifact("other", repository=repository)
    repository = world.repository("acme/uncached", one_file("a.bin", b"uncached"))
    world.artifact("uncached", repository=repository)
    report_model(world, "node-a", artifact)
    report_model(world, "node-b", other)
    PrefetchWorld(world).label("node-b", {"kubernetes.io/hostname": "host-b"})
    pod = rendered(world, instance(world, artifact.name, "uncached", "twin", "other"))
    assert sorted(preferred(pod)) == [["host-b"], ["node-a"]], (
        "the hosts of the Pod's preferred terms, where two of its artifacts have the one digest "
        "that node-a holds, and node-b has the hostname host-b"
    )


@pytest.mark.rule("SC-PRF-01")
def test_a_term_names_the_16_best_holders(worlds: Worlds) -> None:
    """Nineteen nodes hold a model, and one of them lacks the driver. The term must name 16 of the
    others: first the one that mounts it, then the most recently used, and then by name.
    """
    world = registered(worlds, MANY_NODES).world
    artifact = world.artifact()
    no_driver, oldest, *others, last_by_name, newest, mounting = MANY_NODES
    report_model(world, no_driver, artifact, lastUsedTime="2025-12-04T00:00:00Z", referenced=True)
    lose_driver(world, no_driver)
    report_model(world, oldest, artifact, lastUsedTime="2025-12-02T00:00:00Z")
    for node in (last_by_name, *others):
        report_model(world, node, artifact, lastUsedTime="2025-12-03T00:00:00Z")
    report_model(world, newest, artifact, lastUsedTime="2025-12-04T00:00:00Z")
    report_model(world, mounting, artifact, lastUsedTime="2025-12-01T00:00:00Z")
    report_model(world, mounting, artifact, lastUsedTime="2025-12-01T00:00:00Z", referenced=True)
    hosts = only(preferred(rendered(world, deploy(world, artifact.name))), "preferred term")
    assert sorted(hosts) == [*others, newest, mounting], (
        f"the preferred hosts, where {mounting} mounts the model and {newest} used it last"
    )


def lose_driver(world: World, node: str) -> None:
    """Leave only another driver on a node's CSINode."""
    spec = {"drivers": [{"name": "other.csi.example.com", "nodeID": node}]}
    world.api.patch("storage.k8s.io/v1", "CSINode", node, {"spec": spec})
    world.advance(0)


@pytest.mark.rule("SC-PRF-02")
def test_only_ready_nodes_with_a_complete_copy_are_preferred(worlds: Worlds) -> None:
    """All but one of the nodes that held a model lose the driver, their Ready condition or the
    copy. A Pod must prefer only that one. When others recover and it loses its copy, a new Pod must
    prefer those, and the first Pod must not be replaced.
    """
    lacking = ("no-driver", "not-ready", "no-condition", "downloading", "failed", "deleted")
    warming = registered(worlds, ("holder", *lacking))
    world = warming.world
    artifact = world.artifact()
    for node in world.nodes:
        report_model(world, node, artifact)
    lose_driver(world, "no-driver")
    report_model(world, "not-ready", artifact, ready=False)
    warming.report("no-condition", warming.entry(artifact))
    report_model(world, "downloading", artifact, state="Downloading")
    report_model(world, "failed", artifact, state="Failed", reason="SourceUnavailable")
    warming.delete("NodeModelStore", "deleted")
    consumer = deploy(world, artifact.name)
    first = rendered(world, consumer)
    assert preferred(first) == [["holder"]], "the preferred nodes, each named after its state"
    warming.register("no-driver")
    for node in ("not-ready", "downloading"):
        report_model(world, node, artifact)
    report_model(world, "holder", artifact.with_digest("sha256:" + "cd" * 32))
    assert rendered(world, consumer)["metadata"]["uid"] == first["metadata"]["uid"], (
        "the UID of the deployment's Pod after the holders changed"
    )
    terms = preferred(rendered(world, instance(world, artifact.name)))
    assert [sorted(term) for term in terms] == [["downloading", "no-driver", "not-ready"]], (
        "the preferred nodes of a later Pod, after three recovered and holder lost its copy"
    )


@pytest.mark.rule("SC-PRF-01")
def test_a_pod_with_a_preferred_topology_gets_no_term(world: World, artifact: Artifact) -> None:
    """A Pod's template asks Kueue for a preferred topology, and a node holds its model. The Pod
    must get no preference for that node.
    """
    if "ModelDeployment" in world.consumer_specs:
        raise Inapplicable("the suite cannot annotate the Pods of the manifest's ModelDeployment")
    report_model(world, "node-c", artifact)
    annotations = {"kueue.x-k8s.io/podset-preferred-topology": "topology.kubernetes.io/zone"}
    pod = rendered(
        world, deploy(world, artifact.name, {**TEMPLATE, "metadata": {"annotations": annotations}})
    )
    if not annotations.items() <= pod["metadata"].get("annotations", {}).items():
        raise Inapplicable("the annotations of a template do not reach its Pod")
    assert preferred(pod) == [], f"the preferred hosts of a Pod with the annotation {annotations}"


@pytest.mark.rule("NS-REQ-04")
@pytest.mark.parametrize("consumer", [deploy, instance])
@WITH_ADDITION
def test_a_holder_is_preferred_and_not_required(
    world: World, artifact: Artifact, consumer: Callable[[World, str], Created], *, addition: bool
) -> None:
    """One of three nodes holds a model, and a consumer of it is created. Its Pod must prefer that
    node, and require none.
    """
    report_model(world, "node-c", artifact)
    pod = rendered(world, consumer(world, artifact.name))
    assert preferred(pod) == [["node-c"]], (
        "the Pod's preferred hosts, while only node-c holds its model"
    )
    if addition:
        assert_only_preferences(pod, 1)


def assert_only_preferences(pod: dict[str, Any], count: int) -> None:
    """Check that a Pod is placed only by `count` preferred terms. Empty terms do not count."""
    terms = {}
    for kind, found in pod["spec"]["affinity"]["nodeAffinity"].items():
        empty = [term for term in found if isinstance(term, dict) and not term.get("preference")]
        terms[kind] = len(found) - len(empty)
    assert terms == {"preferredDuringSchedulingIgnoredDuringExecution": count}, (
        "the numbers of the Pod's node affinity terms"
    )
    assert pod["spec"].get("nodeSelector", {}) == {}, "the Pod's nodeSelector"


@pytest.mark.rule("NS-REQ-04")
@pytest.mark.feature("additions")
def test_the_preference_is_added_to_the_templates_affinity(
    world: World, artifact: Artifact
) -> None:
    """A Pod's template has a preferred node of its own. The Pod must keep that term beside the one
    for the model's holder, and get no requirement.
    """
    own: dict[str, Any] = {
        "weight": 7,
        "preference": {
            "matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": ["elsewhere"]}
            ]
        },
    }
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [own]}}
    template = {"spec": {**TEMPLATE["spec"], "affinity": affinity}}
    report_model(world, "node-c", artifact)
    pod = rendered(world, deploy(world, artifact.name, template))
    assert sorted(preferred(pod)) == [["elsewhere"], ["node-c"]], (
        "the preferred hosts of a Pod whose template prefers elsewhere"
    )
    assert_only_preferences(pod, 2)
    assert contract.DRIVER in str(pod["spec"]["volumes"]), "the Pod's volumes"
