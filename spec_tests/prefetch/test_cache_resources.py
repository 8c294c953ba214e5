"""prefetch#cache-resources: ModelStore, ModelStoreBinding and ModelPrefetch."""

from __future__ import annotations

from typing import Any, Final

import pytest

from spec_tests.contract import one_file, pseudo_random
from spec_tests.scenario import Worlds
from spec_tests.warming import PrefetchWorld, registered

NODES: Final = ("gpu-1", "gpu-2", "spare")
GPU: Final = {"pool": "gpu"}


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker and three nodes, two of them labelled as a pool, whose plugins only register.

    The worker writes a pool's configuration; most of these tests deliver nothing.
    """
    warming = registered(worlds, NODES)
    for node in NODES[:2]:
        warming.label(node, GPU)
    return warming


def spec(warming: PrefetchWorld, node: str) -> dict[str, Any]:
    """Return a node's effective configuration."""
    found: dict[str, Any] = warming.world.nodes[node].store().get("spec", {})
    return found


def wait_for_spec(warming: PrefetchWorld, node: str, field: str, value: object) -> None:
    """Wait until a field of a node's configuration has a value; an absent one counts as 0."""
    section, _, key = field.partition(".")
    warming.world.expect(
        f"spec.{field} of {node}", lambda: spec(warming, node).get(section, {}).get(key, 0), value
    )


@pytest.mark.rule("MP-RES-01", "MP-RES-02")
def test_a_store_overrides_only_its_fields_on_its_nodes(warming: PrefetchWorld) -> None:
    """A store overrides only the fields that it sets, and only on its nodes."""
    warming.store(labels=GPU, watermarks={"highPercent": 60, "lowPercent": 50})
    wait_for_spec(warming, "gpu-1", "watermarks.highPercent", 60)
    wait_for_spec(warming, "gpu-2", "watermarks.lowPercent", 50)
    assert spec(warming, "gpu-1")["download"]["concurrency"] == 8
    assert spec(warming, "gpu-1")["store"] == "pool"
    assert spec(warming, "spare")["watermarks"] == {"highPercent": 80, "lowPercent": 70}
    assert not spec(warming, "spare").get("store")


@pytest.mark.rule("MP-RES-01")
def test_fields_are_overridden_one_by_one(warming: PrefetchWorld) -> None:
    """A store of a concurrency alone, selecting by an expression, changes nothing else."""
    in_pool = {"matchExpressions": [{"key": "pool", "operator": "In", "values": ["gpu"]}]}
    warming.store(nodeSelector=in_pool, download={"concurrency": 3})
    wait_for_spec(warming, "gpu-1", "download.concurrency", 3)
    warming.world.advance(0)
    assert spec(warming, "spare")["download"]["concurrency"] == 8, "a node outside the selector"
    assert spec(warming, "gpu-1")["watermarks"] == {"highPercent": 80, "lowPercent": 70}
    assert spec(warming, "gpu-1")["download"].get("bytesPerSecond", 0) == 0


@pytest.mark.rule("MP-RES-01")
def test_an_explicit_zero_is_unlimited(warming: PrefetchWorld) -> None:
    """An explicit 0 lifts the cluster's bandwidth limit; an omitted field does not."""
    warming.world.set_setting("model-store-download-bandwidth", "1Mi")
    wait_for_spec(warming, "gpu-1", "download.bytesPerSecond", 1 << 20)
    warming.store(labels=GPU, download={"bytesPerSecond": 0})
    wait_for_spec(warming, "gpu-1", "download.bytesPerSecond", 0)
    assert spec(warming, "spare")["download"]["bytesPerSecond"] == 1 << 20
    warming.change("ModelStore", "pool", download={"bytesPerSecond": None, "concurrency": 2})
    wait_for_spec(warming, "gpu-1", "download.bytesPerSecond", 1 << 20)


@pytest.mark.rule("MP-RES-02")
def test_a_node_joins_and_leaves_its_pool_by_label(warming: PrefetchWorld) -> None:
    """The overrides come with the label and go with it, or with the store."""
    warming.store(labels=GPU, download={"concurrency": 3})
    warming.label("spare", GPU)
    wait_for_spec(warming, "spare", "download.concurrency", 3)
    warming.label("spare", {"pool": None})
    wait_for_spec(warming, "spare", "download.concurrency", 8)
    warming.delete("ModelStore", "pool")
    wait_for_spec(warming, "gpu-1", "download.concurrency", 8)


@pytest.mark.rule("MP-RES-03")
def test_overlapping_stores_are_reported_and_the_first_name_wins(warming: PrefetchWorld) -> None:
    """All report SelectorOverlap; shared nodes follow the first by name alone, whatever its age."""
    marks = {"highPercent": 60, "lowPercent": 50}
    warming.store("b-all", download={"concurrency": 5}, watermarks=marks)
    warming.wait("SelectorOverlap", "False", "b-all", "ModelStore")
    warming.store("a-gpu", labels=GPU, download={"concurrency": 3})
    warming.store("c-gpu", labels=GPU, download={"concurrency": 7})
    for name in ("a-gpu", "b-all", "c-gpu"):
        warming.wait("SelectorOverlap", "True", name, "ModelStore")
    wait_for_spec(warming, "gpu-1", "download.concurrency", 3)
    assert spec(warming, "gpu-1")["store"] == "a-gpu"
    assert spec(warming, "gpu-1")["watermarks"]["highPercent"] == 80, "a losing store counts"
    wait_for_spec(warming, "spare", "download.concurrency", 5)
    warming.delete("ModelStore", "a-gpu")
    warming.change("ModelStore", "c-gpu", nodeSelector={"matchLabels": {"pool": "none"}})
    for name in ("b-all", "c-gpu"):
        warming.wait("SelectorOverlap", "False", name, "ModelStore")


@pytest.mark.rule("MP-RES-01")
def test_a_store_reports_its_pool(warming: PrefetchWorld) -> None:
    """Status counts the pool's nodes and adds their caches up, and no other node's."""
    warming.store(labels=GPU)
    for node in NODES:
        warming.report(node)

    def reported() -> tuple[object, object]:
        status = warming.status("pool", "ModelStore")
        return status.get("nodes"), status.get("capacity", {}).get("totalBytes")

    warming.world.expect("nodes and totalBytes", reported, (2, 2 * 10**9), within_seconds=120)


@pytest.mark.rule("MP-RES-04")
def test_a_prefetch_requires_a_binding_in_its_namespace(warming: PrefetchWorld) -> None:
    """A prefetch needs a binding in its own namespace."""
    warming.store()
    artifact = warming.world.artifact()
    warming.binding(namespace="team-b")
    warming.refused(warming.prefetch, artifact)
    warming.binding(allowPinned=True)
    warming.prefetch(artifact, retention={"pinned": True})


@pytest.mark.rule("MP-RES-04")
def test_a_binding_to_a_missing_store_is_refused(warming: PrefetchWorld) -> None:
    """A binding that names a missing store is refused."""
    warming.store()
    warming.refused(warming.binding, stores=("nowhere",))
    warming.refused(warming.binding, stores=("pool", "nowhere"))


@pytest.mark.rule("MP-RES-05")
def test_store_refs_are_immutable(warming: PrefetchWorld) -> None:
    """Any change of storeRefs is refused, additions and reordering included."""
    for name in ("pool", "second", "third"):
        warming.store(name)
    warming.binding(stores=("pool", "second"))
    for names in (("pool",), ("pool", "third"), ("pool", "second", "third"), ("second", "pool")):
        refs = [{"name": name} for name in names]
        warming.refused(warming.change, "ModelStoreBinding", "grant", storeRefs=refs)


@pytest.mark.rule("MP-RES-06")
def test_the_budget_only_grows_and_is_compared_by_value(warming: PrefetchWorld) -> None:
    """1024Mi is 1Gi and no change; 1G is less than 1Gi; more is taken."""
    warming.store()
    warming.binding(quota="1Gi")
    for smaller in ("1G", "1023Mi", "1073741823"):
        warming.refused(warming.change, "ModelStoreBinding", "grant", quota={"bytes": smaller})
    for enough in ("1024Mi", 1073741824, "1100M", "2G", "10G"):
        warming.change("ModelStoreBinding", "grant", quota={"bytes": enough})


@pytest.mark.rule("MP-RES-07")
@pytest.mark.parametrize("off", [False, None])
def test_allow_pinned_cannot_be_turned_off(warming: PrefetchWorld, *, off: bool | None) -> None:
    """allowPinned can be turned on, but neither turned off nor removed."""
    warming.store()
    warming.binding()
    warming.change("ModelStoreBinding", "grant", allowPinned=True)
    warming.refused(warming.change, "ModelStoreBinding", "grant", allowPinned=off)


@pytest.mark.rule("MP-RES-08")
def test_cross_namespace_references_are_refused(warming: PrefetchWorld) -> None:
    """References to another namespace's artifact or binding are refused."""
    warming.store()
    warming.world.artifact(namespace="team-b")
    warming.binding()
    warming.refused(warming.prefetch, "model")
    mine = warming.world.artifact("mine")
    warming.binding("theirs", namespace="team-b")
    warming.refused(warming.prefetch, mine, bindingRef={"name": "theirs"})
    warming.prefetch(mine)
    found = warming.get("ModelPrefetch", "warm")
    assert found["spec"]["artifactRef"] == {"name": "mine"}


@pytest.mark.rule("MP-RES-09")
def test_the_pins_of_a_deleted_prefetch_leave(warming: PrefetchWorld) -> None:
    """They leave every node, also when no other prefetch is left to cause a pass."""
    artifact = warming.world.artifact()
    warming.store()
    warming.binding(allowPinned=True)
    warming.prefetch(artifact, retention={"pinned": True})
    for node in NODES:
        warming.report(node, warming.entry(artifact))
        warming.wait_for_pins(node, artifact)
    warming.delete("ModelPrefetch", "warm")
    for node in NODES:
        warming.wait_for_pins(node)


@pytest.mark.rule("MP-RES-09")
def test_a_deleted_prefetch_leaves_only_collectable_trees(worlds: Worlds) -> None:
    """Its Pods and pins go at once; the bytes stay until the node needs the room."""
    world = worlds(worker=True)
    warming, node = PrefetchWorld(world), world.node
    node.disk.place(node.cache_root, "259:9", 10_000_000)
    tree = one_file("model.bin", pseudo_random(5_000_000, seed=7))
    artifact = world.artifact(repository=world.repository("acme/five", tree))
    warming.store()
    warming.binding(allowPinned=True)
    warming.prefetch(artifact, retention={"pinned": True})
    warming.wait("Available", "True")
    warming.wait_for_pins(node.name, artifact)
    warming.delete("ModelPrefetch", "warm")
    world.until(
        lambda: not warming.pods() and not warming.pinned(node.name),
        "Pods and pins are gone",
        within_seconds=60,
    )
    assert node.entry(artifact.digest)["state"] == "Ready"
    node.disk.fill(85)
    world.advance(900)
    world.until(lambda: not node.entry(artifact.digest), "the copy is collected", within_seconds=60)
