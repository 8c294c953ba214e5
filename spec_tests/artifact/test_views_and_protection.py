"""artifact#the-resource: node counts and deletion protection."""

from functools import partial
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.access import may_be_refused
from spec_tests.contract import one_file
from spec_tests.judging import ADDITION
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.warming import PrefetchWorld, registered

pytestmark = pytest.mark.worker

NODES: Final = ("node-a", "node-b", "node-c")
FINALIZER: Final = "worker.gpustack.ai/model-artifact-protection"


@pytest.fixture
def warming(worlds: Worlds, target: Any) -> PrefetchWorld:
    """Give a worker, and three nodes whose status the test writes."""
    if "configuration" in target.levels:
        return registered(worlds, NODES)
    world = worlds(nodes=NODES, worker=True, plugins=False)
    for node in NODES:  # this worker need not make the nodes' objects
        world.stand_in.configure(node)
    return PrefetchWorld(world)


def wait_for_counts(warming: PrefetchWorld, artifact: Artifact, when: str, **counts: int) -> None:
    """Wait until an artifact's status has these node counts."""

    def counted() -> dict[str, int]:
        found: dict[str, Any] = warming.world.stored(artifact)["status"].get("nodes", {})
        return {name: count for name, count in found.items() if count}

    warming.world.expect(f"status.nodes of {artifact.name} {when}", counted, counts)


def downloading(warming: PrefetchWorld, artifact: Artifact, percent: int) -> dict[str, Any]:
    """Return a Downloading entry with the given progress."""
    return warming.entry(artifact, "Downloading", sizeBytes=10**11, downloadedBytes=percent * 10**9)


@pytest.mark.rule("AR-RES-07")
def test_nodes_are_counted_by_their_state(warming: PrefetchWorld) -> None:
    """Three nodes report two models in changing states, until the entries or the nodes' objects are
    gone. status.nodes of each artifact must follow its own digest, down to zero.
    """
    world = warming.world
    artifact = world.artifact()
    other = world.artifact("other", repository=world.repository("a/b", one_file("a.bin", b"other")))
    warming.report("node-a", warming.entry(other), warming.entry(artifact))
    warming.report("node-b", downloading(warming, artifact, 42), warming.entry(other))
    warming.report("node-c", warming.entry(artifact, "Failed", reason="SourceUnavailable"))
    when = "after the nodes' first reports"
    wait_for_counts(
        warming, artifact, when, ready=1, downloading=1, failed=1, downloadingPercent=40
    )
    wait_for_counts(warming, other, when, ready=2)
    warming.report("node-a", warming.entry(artifact))
    warming.report("node-b", warming.entry(artifact), warming.entry(other))
    warming.report("node-c", warming.entry(artifact))
    wait_for_counts(warming, artifact, "after every download ended", ready=3)
    wait_for_counts(warming, other, "after node-a stopped listing it", ready=1)
    world.come_to_rest(60)  # A worker may count its nodes only now and then.
    world.api.delete(contract.API, "NodeModelStore", "node-b")
    when = "after the NodeModelStore of node-b was deleted"
    wait_for_counts(warming, artifact, when, ready=2)
    wait_for_counts(warming, other, when)


@pytest.mark.rule("AR-RES-07")
def test_the_percentage_is_the_downloads_mean_in_steps_of_five(warming: PrefetchWorld) -> None:
    """One node is ready, and two download and report only new byte counts. downloadingPercent must
    follow the mean of those two, rounded down to a multiple of five.
    """
    artifact = warming.world.artifact()
    warming.report("node-c", warming.entry(artifact))
    for first, second, shown in ((0, 39, 15), (34, 48, 40)):
        warming.report("node-a", downloading(warming, artifact, first))
        warming.report("node-b", downloading(warming, artifact, second))
        when = f"with downloads at {first} % and {second} %"
        wait_for_counts(warming, artifact, when, ready=1, downloading=2, downloadingPercent=shown)


@pytest.mark.rule("AR-RES-07")
def test_node_counts_span_namespaces_and_name_no_tenant(warming: PrefetchWorld) -> None:
    """Two namespaces have artifacts of one digest, and a third artifact comes after a node has
    reported it. All must count that node, and name neither it nor the other namespace.
    """
    world = warming.world
    mine = world.artifact("mine", namespace="team-a")
    theirs = world.artifact("theirs", namespace="team-b")
    warming.report("node-a", warming.entry(mine))
    for artifact in (mine, theirs, world.artifact("later")):
        wait_for_counts(warming, artifact, "while one node holds its digest", ready=1)
        status = world.stored(artifact)["status"]
        others = {key: value for key, value in status["nodes"].items() if type(value) is not int}
        assert others == {}, f"the fields in status.nodes of {artifact.name} that are no numbers"
        assert "node-a" not in str(status), f"the status of {artifact.name} names node-a: {status}"
    stored = world.stored(theirs)
    assert "team-a" not in str(stored), f"the artifact of team-b names team-a: {stored}"


def terminating(world: World) -> list[str]:
    """Return the names of the deleted artifacts that are still there."""
    found = [
        one["metadata"] for one in world.api.list(contract.API, "ModelArtifact", namespace="team-a")
    ]
    return sorted(one["name"] for one in found if one.get("deletionTimestamp"))


def delete_when_protected(world: World, artifact: Artifact) -> None:
    """Wait until an artifact that a consumer names has its finalizer, and then delete it."""
    world.expect(
        f"whether the referenced artifact {artifact.name!r} has the finalizer {FINALIZER}",
        lambda: FINALIZER in world.stored(artifact)["metadata"].get("finalizers", ()),
        expected=True,
        within_seconds=30,
    )
    world.delete(artifact)


@pytest.mark.rule("AR-RES-08")
def test_a_consumer_blocks_artifact_deletion(world: World) -> None:
    """Artifacts of two ModelDeployments, of two Instances, and of both kinds are deleted. Each must
    stay in Terminating until its last consumer is deleted or names another artifact.
    """
    warming = PrefetchWorld(world)
    both, deployed, mounted, spare = map(world.artifact, ("both", "deployed", "mounted", "spare"))
    warming.deployment("third", both)
    for name in ("first", "second"):
        warming.deployment(name, deployed)
        warming.instance(name, mounted, both)
    for artifact in (both, deployed, mounted):
        delete_when_protected(world, artifact)
    warming.delete("ModelDeployment", "first")
    warming.delete("ModelDeployment", "third")
    warming.delete("Instance", "first")
    world.stay_idle(60)
    held = partial(terminating, world)
    assert held() == ["both", "deployed", "mounted"], (
        "the terminating artifacts while each has one consumer left"
    )
    warming.delete("Instance", "second")
    world.expect(
        "the terminating artifacts after the last Instance was deleted", held, ["deployed"]
    )
    world.come_to_rest()
    with may_be_refused() as admission:
        warming.change("ModelDeployment", "second", model={"artifactRef": {"name": spare.name}})
    if admission.refused:  # The full operator freezes this reference.
        warming.delete("ModelDeployment", "second")
    world.expect("the terminating artifacts after the last consumer named another one", held, [])


def hold(artifact: dict[str, Any]) -> None:
    """Add the suite's own finalizer to an artifact."""
    artifact["metadata"].setdefault("finalizers", []).append(contract.SUITE_FINALIZER)


@pytest.mark.rule("AR-RES-08")
@ADDITION
def test_a_consumer_that_no_watch_has_shown_blocks_deletion(world: World) -> None:
    """The watch of ModelDeployments lags while one is created for an Instance's artifact. That and
    the Instance are deleted. The artifact must stay in Terminating.
    """
    warming = PrefetchWorld(world)
    artifact = world.artifact("shared")
    warming.instance("first", artifact)
    world.advance(0)
    with world.watches_interrupted("modeldeployments"):
        warming.deployment("second", artifact)
        delete_when_protected(world, artifact)
        warming.delete("Instance", "first")
        world.stay_idle(5)
    assert terminating(world) == ["shared"], "the terminating artifacts while a consumer is left"


@pytest.mark.rule("AR-RES-08")
def test_a_new_worker_keeps_a_referenced_artifact(worlds: Worlds) -> None:
    """Three referenced artifacts are deleted, and one loses its consumer while the worker is down.
    The new worker must release that one, and keep the others until their consumers are deleted.
    It must leave another controller's finalizer in place.
    """
    world = worlds(nodes=(), worker=True)
    warming = PrefetchWorld(world)
    for name in ("deployed", "mounted", "released"):
        artifact = world.artifact(name)
        if name == "mounted":
            world.api.modify(contract.API, "ModelArtifact", name, hold, namespace="team-a")
            warming.instance(name, artifact)
        else:
            warming.deployment(name, artifact)
        delete_when_protected(world, artifact)
    with world.worker_stopped():
        warming.delete("ModelDeployment", "released")
    world.stay_idle(30)
    held = partial(terminating, world)
    world.expect("the terminating artifacts after the restart", held, ["deployed", "mounted"])
    warming.delete("ModelDeployment", "deployed")
    world.expect("the terminating artifacts once only an Instance is left", held, ["mounted"])
    world.come_to_rest()
    warming.delete("Instance", "mounted")
    world.expect(
        "the finalizers of the terminating artifacts after the last consumer was deleted",
        lambda: [
            each["metadata"].get("finalizers")
            for each in world.api.list(contract.API, "ModelArtifact", namespace="team-a")
        ],
        [[contract.SUITE_FINALIZER]],
    )


@pytest.mark.rule("AR-RES-08")
def test_unrelated_objects_do_not_block_artifact_deletion(worlds: Worlds, target: Any) -> None:
    """An artifact is deleted while a prefetch names it, and consumers name another artifact or one
    of its name in another namespace. None of them may keep it in Terminating.
    """
    world = worlds(worker=True, plugins=False)
    warming = PrefetchWorld(world)
    artifact = world.artifact()
    other = world.artifact("other")
    elsewhere = world.artifact(namespace="team-b")
    warming.deployment("of-another", other)
    warming.deployment("elsewhere", elsewhere)
    warming.instance("of-another", other)
    warming.instance("elsewhere", elsewhere)
    if "prefetch" in target.levels:
        warming.store()
        warming.binding()
        warming.prefetch(artifact)
    world.delete(artifact)
    world.expect(
        "the terminating artifacts, which no consumer of team-a names",
        partial(terminating, world),
        [],
        within_seconds=30,
    )
