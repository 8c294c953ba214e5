"""prefetch#cache-resources: ModelStore, ModelStoreBinding and ModelPrefetch."""

from typing import Any, Final

import pytest

from spec_tests.access import expect_refusal
from spec_tests.contract import one_file, pseudo_random
from spec_tests.judging import OVERLAPS
from spec_tests.scenario import Worlds
from spec_tests.warming import NODE_BYTES, PrefetchWorld, in_pool, registered

pytestmark = pytest.mark.worker

NODES: Final = ("gpu-1", "gpu-2", "spare")
GPU: Final = {"pool": "gpu"}
DEFAULTS: Final = {
    "store": "",
    "highPercent": 80,
    "lowPercent": 70,
    "concurrency": 8,
    "bytesPerSecond": 0,
}
MARKS: Final = {"highPercent": 60, "lowPercent": 50}
SUMMING_SECONDS: Final = 60
"""How long a worker may put off a store's status, which sums up many nodes."""


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker and three nodes, two of them labelled as a pool, whose plugins only register.

    The worker writes a pool's configuration; most of these tests deliver nothing.
    """
    warming = registered(worlds, NODES)
    for node in NODES[:2]:
        warming.label(node, GPU)
    return warming


def wait_for_spec(warming: PrefetchWorld, node: str, **changed: object) -> None:
    """Wait until a node's configuration differs from the defaults in just these fields."""

    def configured() -> dict[str, Any]:
        spec = warming.world.nodes[node].store().get("spec", {})
        found = {
            "store": "",
            "bytesPerSecond": 0,
            **spec,
            **spec.get("watermarks", {}),
            **spec.get("download", {}),
        }
        return {field: found.get(field) for field in DEFAULTS}

    warming.expect(f"the spec of NodeModelStore {node}", configured, DEFAULTS | changed)


@pytest.mark.rule("MP-RES-01", "MP-RES-02")
def test_a_store_overrides_only_its_fields_on_its_nodes(warming: PrefetchWorld) -> None:
    """A store of two of three nodes sets watermarks, raises them, and exchanges them for download
    limits. Its nodes must have just the current overrides, and the third node the defaults.
    """
    warming.store(labels=GPU, watermarks=MARKS)
    for node in NODES[:2]:
        wait_for_spec(warming, node, store="pool", **MARKS)
    higher = {"highPercent": 90, "lowPercent": 85}
    warming.change("ModelStore", "pool", watermarks=higher)
    for node in NODES[:2]:
        wait_for_spec(warming, node, store="pool", **higher)
    limits = {"concurrency": 16, "bytesPerSecond": 5_000_000}
    warming.change("ModelStore", "pool", watermarks=None, download=limits)
    for node in NODES[:2]:
        wait_for_spec(warming, node, store="pool", **limits)
    wait_for_spec(warming, "spare")


@pytest.mark.rule("MP-RES-01")
def test_fields_are_overridden_one_by_one(warming: PrefetchWorld) -> None:
    """A store sets one download limit, and then the Settings of both change. The store must win in
    the field that it states, also with an explicit 0, and the Setting in the other.
    """
    selector = {
        "matchExpressions": [
            {"key": "pool", "operator": "In", "values": ["tpu", "gpu"]},
            {"key": "example.com/retired", "operator": "DoesNotExist"},
        ]
    }
    wait_for_spec(warming, "spare")
    warming.store(nodeSelector=selector, download={"concurrency": 3})
    wait_for_spec(warming, "gpu-1", store="pool", concurrency=3)
    wait_for_spec(warming, "spare")
    warming.world.come_to_rest()
    warming.world.set_setting("model-store-download-concurrency", "5")
    warming.world.set_setting("model-store-download-bandwidth", "1Mi")
    warming.did("the Settings got a concurrency of 5 and a bandwidth of 1Mi")
    wait_for_spec(warming, "gpu-1", store="pool", concurrency=3, bytesPerSecond=2**20)
    warming.change("ModelStore", "pool", download={"bytesPerSecond": 0, "concurrency": None})
    wait_for_spec(warming, "gpu-1", store="pool", concurrency=5, bytesPerSecond=0)
    wait_for_spec(warming, "spare", concurrency=5, bytesPerSecond=2**20)
    warming.change("ModelStore", "pool", download={"bytesPerSecond": None, "concurrency": 8})
    wait_for_spec(warming, "gpu-1", store="pool", concurrency=8, bytesPerSecond=2**20)


@pytest.mark.rule("MP-RES-02")
def test_a_node_joins_and_leaves_its_pool_by_label(warming: PrefetchWorld) -> None:
    """Nodes enter and leave a pool as their labels and the store's selector change, and the store
    is deleted. A node must have the store's name and overrides exactly while it is selected.
    """
    warming.store(labels=GPU, download={"concurrency": 3})
    warming.label("spare", GPU)
    wait_for_spec(warming, "spare", store="pool", concurrency=3)
    warming.label("spare", {"pool": "cpu"})
    wait_for_spec(warming, "spare")
    warming.label("gpu-2", {"pool": None})
    wait_for_spec(warming, "gpu-2")
    warming.change("ModelStore", "pool", **in_pool("cpu"))
    wait_for_spec(warming, "gpu-1")
    wait_for_spec(warming, "spare", store="pool", concurrency=3)
    warming.delete("NodeModelStore", "spare")
    wait_for_spec(warming, "spare", store="pool", concurrency=3)
    warming.delete("ModelStore", "pool")
    wait_for_spec(warming, "spare")


@pytest.mark.rule("MP-RES-03")
def test_overlapping_stores_are_reported_and_the_first_name_wins(warming: PrefetchWorld) -> None:
    """Stores come to share nodes, and cease to, through creations, selectors, labels and deletions.
    SelectorOverlap must be True on all that share a node now, and that node must follow only the
    first of them by name, whatever their age.
    """

    def overlap(status: str, *names: str) -> None:
        for name in names:
            warming.wait("SelectorOverlap", status, name, "ModelStore")

    warming.store("b-all", download={"concurrency": 5}, watermarks=MARKS)
    overlap("False", "b-all")
    warming.store("a-gpu", labels=GPU, download={"concurrency": 3})
    warming.store("c-gpu", labels=GPU, download={"concurrency": 7})
    overlap("True", "a-gpu", "b-all", "c-gpu")
    wait_for_spec(warming, "gpu-1", store="a-gpu", concurrency=3)
    wait_for_spec(warming, "spare", store="b-all", concurrency=5, **MARKS)
    warming.delete("ModelStore", "a-gpu")
    wait_for_spec(warming, "gpu-1", store="b-all", concurrency=5, **MARKS)
    warming.change("ModelStore", "c-gpu", **in_pool("new"))
    overlap("False", "b-all", "c-gpu")
    warming.world.come_to_rest(SUMMING_SECONDS)
    warming.label("gpu-2", {"pool": "new"})
    overlap("True", "b-all", "c-gpu")
    warming.delete("ModelStore", "c-gpu")
    overlap("False", "b-all")
    warming.change("ModelStore", "b-all", **in_pool("gpu"))
    warming.store("d-new", labels={"pool": "new"})
    overlap("False", "b-all", "d-new")


@pytest.mark.rule("MP-RES-01")
def test_a_store_reports_its_pool(warming: PrefetchWorld) -> None:
    """Three nodes report their caches, one reports again, and one leaves the pool. The store's
    status must count the pool's current nodes and add up their latest figures.
    """

    def reported() -> dict[str, object]:
        status = warming.status("pool", "ModelStore")
        sizes = {key: status.get("capacity", {}).get(key) for key in ("totalBytes", "storedBytes")}
        return {"nodes": status.get("nodes"), **sizes}

    def expect(nodes: int, stored_bytes: int) -> None:
        expected = {"nodes": nodes, "totalBytes": nodes * NODE_BYTES, "storedBytes": stored_bytes}
        warming.expect("the status of ModelStore pool", reported, expected, within_seconds=120)

    warming.store(labels=GPU)
    for node, stored_bytes in zip(NODES, (100, 20, 3), strict=True):
        warming.report(node, stored_bytes=stored_bytes)
    expect(2, 120)
    warming.world.come_to_rest(SUMMING_SECONDS)
    warming.report("gpu-2", stored_bytes=50)
    expect(2, 150)
    warming.world.come_to_rest(SUMMING_SECONDS)
    warming.label("gpu-1", {"pool": None})
    expect(1, 50)


@pytest.mark.rule("MP-RES-04")
def test_a_prefetch_requires_a_binding_in_its_namespace(warming: PrefetchWorld) -> None:
    """Only another namespace has a binding. A prefetch must be refused until its own namespace has
    one, and may then pin if that binding allows it.
    """
    warming.store()
    artifact = warming.world.artifact()
    warming.binding(namespace="team-b")
    with expect_refusal("a prefetch in team-a, whose binding exists only in team-b"):
        warming.prefetch(artifact)
    warming.binding(quota="0.5Gi", allowPinned=True)
    warming.prefetch(artifact, retention={"pinned": True})


@pytest.fixture
def admission(worlds: Worlds) -> PrefetchWorld:
    """Give a worker without nodes, and the stores pool, second and third."""
    warming = PrefetchWorld(worlds(nodes=(), worker=True))
    for name in ("pool", "second", "third"):
        warming.store(name, {"conformance.gpustack.ai/pool": name})
    return warming


@pytest.mark.rule("MP-RES-04")
def test_a_binding_to_a_missing_store_is_refused(admission: PrefetchWorld) -> None:
    """A binding names no store or a missing one, or its quota is not positive. Admission must
    refuse it.
    """
    for stores in ([], ["nowhere"], ["pool", "nowhere"], ["nowhere", "pool"]):
        with expect_refusal(f"a binding of the stores {stores}, where nowhere does not exist"):
            admission.binding(stores=stores)
    for quota in ("0", "-1Gi"):
        with expect_refusal(f"a binding with a quota of {quota} bytes"):
            admission.binding(quota=quota)


@pytest.mark.rule("MP-RES-05")
def test_store_refs_are_immutable(admission: PrefetchWorld) -> None:
    """An update removes, replaces, adds or reorders a binding's stores. Admission must refuse it,
    also beside changes that are allowed.
    """
    admission.binding(stores=("pool", "second"))
    allowed: list[dict[str, Any]] = [{}, {"quota": {"bytes": "2Gi"}, "allowPinned": True}]
    for names in (("pool",), ("pool", "third"), ("pool", "second", "third"), ("second", "pool")):
        for more in allowed:
            patch = {"storeRefs": [{"name": name} for name in names], **more}
            with expect_refusal(f"patching a binding of pool and second with {patch}"):
                admission.change("ModelStoreBinding", "grant", **patch)


@pytest.mark.rule("MP-RES-06")
def test_the_budget_only_grows_and_is_compared_by_value(admission: PrefetchWorld) -> None:
    """A binding's quota is updated in various units. Any value below the current one must be
    refused, and an equal or larger one admitted.
    """
    admission.binding(quota="1Gi")
    for smaller in ("1G", "1023Mi", "0.99Gi", "1e9", "1073741823", "0"):
        with expect_refusal(f"lowering a quota from 1Gi to {smaller}"):
            admission.change("ModelStoreBinding", "grant", quota={"bytes": smaller})
    for enough in ("1024Mi", 1073741824, "1100M", "1.5Gi", "2e9", "10G"):
        admission.change("ModelStoreBinding", "grant", quota={"bytes": enough})
    with expect_refusal("lowering a quota that has grown to 10G to 9G, and allowing pins"):
        admission.change("ModelStoreBinding", "grant", quota={"bytes": "9G"}, allowPinned=True)


@pytest.mark.rule("MP-RES-07")
def test_allow_pinned_cannot_be_turned_off(admission: PrefetchWorld) -> None:
    """A binding's allowPinned is turned on. The quota may still grow, but an update that turns
    allowPinned off or removes it must be refused.
    """
    admission.binding()
    admission.change("ModelStoreBinding", "grant", allowPinned=True)
    admission.change("ModelStoreBinding", "grant", quota={"bytes": "2Gi"})
    for how, off in (("turning off", False), ("removing", None)):
        for quota in ("2Gi", "3Gi"):
            with expect_refusal(f"{how} allowPinned, with a quota from 2Gi to {quota}"):
                admission.change(
                    "ModelStoreBinding", "grant", allowPinned=off, quota={"bytes": quota}
                )


@pytest.mark.rule("MP-RES-08")
def test_cross_namespace_references_are_refused(warming: PrefetchWorld) -> None:
    """A prefetch names an artifact or a binding that exists only in another namespace. Admission
    must refuse it, and admit one that names its own namespace's objects.
    """
    warming.store()
    warming.world.artifact(namespace="team-b")
    warming.binding()
    with expect_refusal("a prefetch in team-a of an artifact that exists only in team-b"):
        warming.prefetch("model")
    mine = warming.world.artifact("mine")
    warming.binding("theirs", namespace="team-b")
    with expect_refusal("a prefetch in team-a under a binding that exists only in team-b"):
        warming.prefetch(mine, bindingRef={"name": "theirs"})
    warming.prefetch(mine)
    found = warming.get("ModelPrefetch", "warm")
    assert found["spec"]["artifactRef"] == {"name": "mine"}, "the stored artifactRef"


@pytest.mark.rule("MP-RES-09")
def test_the_pins_of_a_deleted_prefetch_leave(warming: PrefetchWorld) -> None:
    """The only prefetch, which pins a model on three nodes, is deleted. The pin must leave every
    node.
    """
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
@OVERLAPS
def test_a_deleted_prefetch_leaves_only_collectable_trees(worlds: Worlds) -> None:
    """A pinned prefetch is delivered and deleted, and the disk later fills up. Its Pods and pins
    must go at once, and its files only when the node needs the room.
    """
    world = worlds(worker=True)
    warming = PrefetchWorld(world)
    node = world.node
    node.disk.place(node.cache_root, "259:9", 10_000_000)
    tree = one_file("model.bin", pseudo_random(5_000_000, seed=7))
    artifact = world.artifact(repository=world.repository("acme/five", tree))
    warming.store()
    warming.binding(allowPinned=True)
    warming.prefetch(artifact, retention={"pinned": True})
    warming.wait("Available", "True")
    warming.wait_for_pins("node-a", artifact)
    warming.delete("ModelPrefetch", "warm")
    world.until(
        lambda: not warming.pods() and not warming.pinned("node-a"),
        "the Pods and pins of the deleted prefetch are gone",
        within_seconds=60,
    )
    assert node.entry(artifact.digest).get("state") == "Ready", (
        "the state of the copy on a half-empty disk, after its prefetch was deleted"
    )
    node.disk.fill(85)
    world.advance(900)
    world.until(
        lambda: not node.entry(artifact.digest),
        "the unpinned copy is collected, after 15 minutes at 85 % usage",
        within_seconds=60,
    )
