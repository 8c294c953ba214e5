"""prefetch#pinning-and-expiry: pins and their TTL."""

from __future__ import annotations

from typing import Final

import pytest

from spec_tests.contract import one_file, pseudo_random
from spec_tests.scenario import Worlds
from spec_tests.warming import PrefetchWorld, registered

NODES: Final = ("node-a", "node-b")
PINNED: Final = {"pinned": True}


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker, two registered nodes whose reports the test writes, and grants to pin."""
    warming = registered(worlds, NODES)
    warming.store()
    warming.binding(allowPinned=True)
    return warming


@pytest.mark.rule("MP-PIN-01")
def test_a_pinned_copy_outlives_collection(worlds: Worlds) -> None:
    """Over the high watermark the pinned copy stays, counts, and the saturation is reported."""
    world = worlds(worker=True)
    warming, node = PrefetchWorld(world), world.node
    node.disk.place(node.cache_root, "259:9", 10_000_000)
    tree = one_file("model.bin", pseudo_random(5_000_000, seed=7))
    artifact = world.artifact(repository=world.repository("acme/five", tree))
    warming.store()
    warming.binding(allowPinned=True)
    warming.prefetch(artifact, retention=PINNED)
    warming.wait("Available", "True")
    warming.wait_for_pins(node.name, artifact)
    node.disk.fill(85)
    world.advance(900)
    world.until(
        lambda: node.condition("CapacityLow").get("status") == "True",
        "the saturation is reported",
        within_seconds=60,
    )
    assert node.entry(artifact.digest)["state"] == "Ready"
    assert node.store()["status"]["capacity"]["storedBytes"] >= 5_000_000


@pytest.mark.rule("MP-PIN-01")
def test_every_target_is_pinned(warming: PrefetchWorld) -> None:
    """Each copy is pinned until the retention is removed."""
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention=PINNED)
    for node in NODES:
        warming.report(node, warming.entry(artifact))
        warming.wait_for_pins(node, artifact)
    warming.change("ModelPrefetch", "warm", retention=None)
    for node in NODES:
        warming.wait_for_pins(node)


@pytest.mark.rule("MP-PIN-01")
def test_nothing_but_a_pinned_prefetchs_targets_is_pinned(warming: PrefetchWorld) -> None:
    """A copy on another node gets no pin, and neither does one of a prefetch that asks for none."""
    world = warming.world
    tree = one_file("model.bin", pseudo_random(1_000, seed=9))
    pinned, loose = world.artifact(), world.artifact("b", repository=world.repository("b/b", tree))
    warming.label("node-a", {"pool": "a"})
    warming.prefetch(loose, "loose")
    placement = {"nodeSelector": {"matchLabels": {"pool": "a"}}}
    warming.prefetch(pinned, retention=PINNED, placement=placement)
    for node in reversed(NODES):
        warming.report(node, warming.entry(pinned), warming.entry(loose))
    warming.wait_for_pins("node-a", pinned)
    warming.wait_for_pins("node-b")


@pytest.mark.rule("MP-PIN-02")
def test_a_new_worker_drops_no_pin(warming: PrefetchWorld) -> None:
    """The spec is not written at all: a pin that is gone for a moment can be collected."""
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention=PINNED)
    warming.report("node-a", warming.entry(artifact))
    warming.wait_for_pins("node-a", artifact)
    before = warming.world.node.store()["metadata"]["generation"]
    warming.world.restart_worker()
    warming.world.stay_idle(30)
    assert warming.pinned("node-a") == [artifact.digest]
    assert warming.world.node.store()["metadata"]["generation"] == before


@pytest.mark.rule("MP-PIN-02")
def test_pins_of_all_namespaces_are_merged(warming: PrefetchWorld) -> None:
    """spec.pinned is the union of all prefetches' pins."""
    world = warming.world
    warming.binding(namespace="team-b", allowPinned=True)
    tree = one_file("model.bin", pseudo_random(1_000, seed=9))
    theirs = world.artifact("theirs", namespace="team-b", repository=world.repository("b/b", tree))
    mine = world.artifact()
    warming.prefetch(mine, retention=PINNED)
    warming.prefetch(theirs, namespace="team-b", retention=PINNED)
    warming.prefetch(mine, "again", retention=PINNED)
    for node in NODES:
        warming.report(node, warming.entry(mine), warming.entry(theirs))
        warming.wait_for_pins(node, mine, theirs)
    warming.delete("ModelPrefetch", "warm")
    world.advance(60)
    warming.wait_for_pins("node-a", mine, theirs)
    warming.delete("ModelPrefetch", "again")
    warming.wait_for_pins("node-a", theirs)


@pytest.mark.rule("MP-PIN-02")
def test_pins_and_configuration_do_not_undo_each_other(warming: PrefetchWorld) -> None:
    """A Setting drops no pin, a pin reverts no Setting, and a new object gets both."""
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention=PINNED)
    warming.report("node-a", warming.entry(artifact))
    warming.wait_for_pins("node-a", artifact)
    warming.world.set_setting("model-store-download-concurrency", "3")
    warming.world.expect("download.concurrency", lambda: concurrency(warming), 3)
    assert warming.pinned("node-a") == [artifact.digest]
    warming.delete("ModelPrefetch", "warm")
    warming.wait_for_pins("node-a")
    assert concurrency(warming) == 3
    warming.prefetch(artifact, retention=PINNED)
    warming.api.delete("worker.gpustack.ai/v1alpha1", "NodeModelStore", "node-a")
    warming.report("node-a", warming.entry(artifact))
    warming.wait_for_pins("node-a", artifact)
    assert concurrency(warming) == 3


def concurrency(warming: PrefetchWorld, node: str = "node-a") -> int:
    """Return a node's download concurrency, 0 while it has no object."""
    spec = warming.world.nodes[node].store().get("spec", {})
    return int(spec.get("download", {}).get("concurrency", 0))


@pytest.mark.rule("MP-PIN-03")
def test_a_copy_unused_for_the_ttl_is_unpinned(warming: PrefetchWorld) -> None:
    """A copy is unpinned only on nodes where it was unused for the TTL."""
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention={"pinned": True, "ttlAfterLastUse": "48h"})
    warming.report("node-a", warming.entry(artifact, unused_hours=50))
    warming.report("node-b", warming.entry(artifact, unused_hours=46))
    warming.wait_for_pins("node-a")
    warming.wait_for_pins("node-b", artifact)
    warming.report("node-a", warming.entry(artifact))
    warming.wait_for_pins("node-a", artifact)


@pytest.mark.rule("MP-PIN-03")
def test_ttl_expiry_alone_removes_a_pin(warming: PrefetchWorld) -> None:
    """A pin is removed when its TTL expires, without any other event."""
    while warming.world.now() % 3600 > 1500:  # the TTL may count from the beginning of this hour
        warming.world.advance(300)
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention={"pinned": True, "ttlAfterLastUse": "1h"})
    for node in NODES:
        warming.report(node, warming.entry(artifact))
    warming.wait_for_pins("node-a", artifact)
    warming.world.advance(1800)
    assert warming.pinned("node-a") == [artifact.digest], "unpinned too early"
    warming.world.advance(5401)
    warming.wait_for_pins("node-a")
