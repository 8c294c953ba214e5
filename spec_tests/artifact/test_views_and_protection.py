"""artifact#the-resource: node counts and deletion protection."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import pytest

from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.warming import PrefetchWorld, registered

NODES: Final = ("node-a", "node-b", "node-c")
FINALIZER: Final = "worker.gpustack.ai/model-artifact-protection"


@pytest.fixture
def warming(worlds: Worlds, target: Any) -> PrefetchWorld:
    """Give a worker, and three nodes whose reports the test writes."""
    if "configuration" in target.levels:
        return registered(worlds, NODES)
    world = worlds(nodes=NODES, worker=True, plugins=False)
    for node in NODES:  # this worker need not make the nodes' objects
        world.stand_in.configure(node)
    return PrefetchWorld(world)


def wait_for_counts(warming: PrefetchWorld, artifact: Artifact, **counts: int) -> None:
    """Wait until an artifact's status has these node counts."""

    def counted() -> dict[str, int]:
        found: dict[str, Any] = warming.world.stored(artifact)["status"].get("nodes", {})
        return {name: count for name, count in found.items() if count}

    warming.world.expect(f"status.nodes of {artifact.name}", counted, counts)


def downloading(warming: PrefetchWorld, artifact: Artifact, percent: int) -> dict[str, Any]:
    """Return a Downloading entry with the given progress."""
    return warming.entry(artifact, "Downloading", sizeBytes=1000, downloadedBytes=percent * 10)


@pytest.mark.rule("AR-RES-07")
def test_nodes_are_counted_by_their_state(warming: PrefetchWorld) -> None:
    """Ready, Downloading and Failed nodes are counted, and counted out again when they go."""
    artifact = warming.world.artifact()
    other = warming.entry(artifact.with_digest("sha256:" + "cd" * 32))
    warming.report("node-a", warming.entry(artifact), other)
    warming.report("node-b", downloading(warming, artifact, 42))
    failed = {"digest": artifact.digest, "state": "Failed", "reason": "SourceUnavailable"}
    warming.report("node-c", failed)
    wait_for_counts(warming, artifact, ready=1, downloading=1, failed=1, downloadingPercent=40)
    warming.report("node-a")
    warming.report("node-c", warming.entry(artifact))
    wait_for_counts(warming, artifact, ready=1, downloading=1, downloadingPercent=40)


@pytest.mark.rule("AR-RES-07")
def test_the_percentage_is_the_downloads_mean_in_steps_of_five(warming: PrefetchWorld) -> None:
    """The mean of 34 and 45 is 39.5 and shows as 35; a node that is ready does not raise it."""
    artifact = warming.world.artifact()
    warming.report("node-a", downloading(warming, artifact, 34))
    warming.report("node-b", downloading(warming, artifact, 45))
    warming.report("node-c", warming.entry(artifact))
    wait_for_counts(warming, artifact, ready=1, downloading=2, downloadingPercent=35)


@pytest.mark.rule("AR-RES-07")
def test_node_counts_span_namespaces_and_name_no_tenant(warming: PrefetchWorld) -> None:
    """Artifacts of one digest in any namespace count its nodes, and name no node or tenant."""
    world = warming.world
    mine = world.artifact("mine", namespace="team-a")
    theirs = world.artifact("theirs", namespace="team-b")
    warming.report("node-a", warming.entry(mine))
    for artifact in (mine, theirs):
        wait_for_counts(warming, artifact, ready=1)
        status = world.stored(artifact)["status"]
        assert all(isinstance(value, int) for value in status["nodes"].values())
        assert "node-a" not in str(status)
    assert "team-a" not in str(world.stored(theirs))


def is_terminating(world: World, artifact: Artifact) -> bool:
    """Return whether an artifact is still there, in Terminating."""
    found = world.api.list("worker.gpustack.ai/v1alpha1", "ModelArtifact", namespace="team-a")
    names = [one["metadata"]["name"] for one in found if one["metadata"].get("deletionTimestamp")]
    return artifact.name in names


@pytest.mark.rule("AR-RES-08")
def test_a_consumer_blocks_artifact_deletion(world: World) -> None:
    """It stays in Terminating as long as any consumer of its namespace names it."""
    warming = PrefetchWorld(world)
    held = {kind: world.artifact(kind.lower()) for kind in ("ModelDeployment", "Instance")}
    other = world.artifact("other")
    for name in ("first", "second"):
        warming.deployment(name, held["ModelDeployment"])
        warming.instance(name, held["Instance"], other)

    def protected() -> list[str]:
        found = {kind: world.stored(artifact)["metadata"] for kind, artifact in held.items()}
        return [kind for kind in held if FINALIZER in found[kind].get("finalizers", ())]

    def terminating() -> list[str]:
        return [kind for kind, artifact in held.items() if is_terminating(world, artifact)]

    world.expect(
        "the kinds whose artifact has the finalizer", protected, list(held), within_seconds=30
    )
    for kind, artifact in held.items():
        world.delete(artifact)
        warming.delete(kind, "first", "team-a")
    world.stay_idle(60)
    assert terminating() == list(held), "the kinds whose second consumer holds its artifact"
    for kind, artifact in held.items():
        warming.delete(kind, "second", "team-a")
        world.expect(
            f"the {kind}'s artifact is there",
            partial(is_terminating, world, artifact),
            expected=False,
        )


@pytest.mark.rule("AR-RES-08")
def test_a_new_worker_keeps_a_referenced_artifact(worlds: Worlds) -> None:
    """A worker that starts releases no artifact before it knows the consumers."""
    world = worlds(nodes=(), worker=True)
    artifact = world.artifact()
    PrefetchWorld(world).deployment("consumer", artifact)
    world.delete(artifact)
    world.restart_worker()
    world.stay_idle(30)
    assert is_terminating(world, artifact), "it is gone, though a ModelDeployment names it"


@pytest.mark.rule("AR-RES-08")
def test_unrelated_objects_do_not_block_artifact_deletion(worlds: Worlds, target: Any) -> None:
    """Unrelated consumers and prefetches do not block the deletion."""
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
    world.until(lambda: not is_terminating(world, artifact), "it is gone", within_seconds=30)
