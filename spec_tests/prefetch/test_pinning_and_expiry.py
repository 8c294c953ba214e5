"""prefetch#pinning-and-expiry: pins and their TTL."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final

import pytest

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.contract import one_file, pseudo_random
from spec_tests.judging import OVERLAPS, judging
from spec_tests.pods import Artifact
from spec_tests.scenario import Worlds
from spec_tests.warming import PrefetchWorld, in_pool, registered

pytestmark = pytest.mark.worker

NODES: Final = ("node-a", "node-b")
PINNED: Final = {"pinned": True}


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker, two nodes whose status the test writes, and a binding that allows pins."""
    warming = registered(worlds, NODES)
    warming.store()
    warming.binding(allowPinned=True)
    return warming


@pytest.mark.rule("MP-PIN-01")
@OVERLAPS
def test_a_pinned_copy_outlives_collection(worlds: Worlds) -> None:
    """A pinned prefetch is delivered, and the disk fills beyond the high watermark. The copy must
    stay and count in storedBytes, and the node must report CapacityLow.
    """
    world = worlds(worker=True)
    warming = PrefetchWorld(world)
    node = world.node
    node.disk.place(node.cache_root, "259:9", 10_000_000)
    tree = one_file("model.bin", pseudo_random(5_000_000, seed=7))
    artifact = world.artifact(repository=world.repository("acme/five", tree))
    warming.store()
    warming.binding(allowPinned=True)
    warming.prefetch(artifact, retention=PINNED)
    warming.wait("Available", "True")
    warming.wait_for_pins("node-a", artifact)
    node.disk.fill(85)
    world.advance(900)
    world.until(
        lambda: node.condition("CapacityLow").get("status") == "True",
        "CapacityLow is True at 85 % usage, with only a pinned model in the cache",
        within_seconds=60,
    )
    assert node.entry(artifact.digest).get("state") == "Ready", (
        "the state of the pinned copy after 15 minutes at 85 % usage"
    )
    assert node.store()["status"]["capacity"]["storedBytes"] >= 5_000_000, (
        "storedBytes with a pinned model of 5,000,000 bytes"
    )


@pytest.mark.rule("MP-PIN-01")
def test_every_target_is_pinned(warming: PrefetchWorld) -> None:
    """A prefetch without a TTL pins long unused copies, and is updated to stop, to pin again and to
    name another artifact. Every target's pins must follow each update.
    """
    first = warming.model("first")
    second = warming.model("second", 2_000)
    warming.prefetch(first, retention=PINNED)
    for node in NODES:
        entries = [warming.entry(each, unused_hours=9_000) for each in (first, second)]
        warming.report(node, *entries)
        warming.wait_for_pins(node, first)
    updates: list[tuple[Json, list[Artifact]]] = [
        ({"retention": {"pinned": False}}, []),
        ({"retention": PINNED}, [first]),
        ({"artifactRef": {"name": second.name}}, [second]),
        ({"retention": None}, []),
    ]
    for update, pinned in updates:
        warming.change("ModelPrefetch", "warm", **update)
        for node in NODES:
            warming.wait_for_pins(node, *pinned)


@pytest.mark.rule("MP-PIN-01")
def test_nothing_but_a_pinned_prefetchs_targets_is_pinned(warming: PrefetchWorld) -> None:
    """Both nodes hold the models of a pinned and an unpinned prefetch, and the pinned one's targets
    change. Only its model may be pinned, only on its current targets, and only while its binding
    exists.
    """
    pinned = warming.model("pinned")
    loose = warming.model("loose", 2_000)
    warming.label("node-a", {"pool": "a"})
    warming.prefetch(loose, "loose", retention={"ttlAfterLastUse": "48h"})
    warming.prefetch(pinned, retention=PINNED, placement=in_pool("a"), minReady=1)
    for node in reversed(NODES):
        warming.report(node, warming.entry(pinned), warming.entry(loose))
    warming.wait_for_pins("node-a", pinned)
    warming.wait_for_pins("node-b")
    warming.label("node-b", {"pool": "a"})
    for node in NODES:
        warming.wait_for_pins(node, pinned)
    warming.label("node-a", {"pool": "b"})
    warming.wait_for_pins("node-a")
    warming.change("ModelPrefetch", "warm", placement=in_pool("b"))
    warming.wait_for_pins("node-a", pinned)
    warming.wait_for_pins("node-b")
    warming.label("node-a", {"pool": None})
    warming.wait_for_pins("node-a")
    warming.label("node-a", {"pool": "b"})
    warming.wait_for_pins("node-a", pinned)
    warming.delete("ModelStoreBinding", "grant")
    warming.wait_for_pins("node-a")


@contextmanager
def never_unpinned(warming: PrefetchWorld, when: str, *artifacts: Artifact) -> Iterator[None]:
    """Check that every version of node-a's object during the block pins these artifacts."""

    def missing(events: Any) -> list[str]:
        stores = (store for _, store in events if store["metadata"].get("name") == name)
        return [
            f"{artifact.namespace}/{artifact.name}"
            for store in stores
            for artifact in artifacts
            if artifact.digest not in store["spec"].get("pinned", ())
        ]

    name = warming.world.node.name
    with ThreadPoolExecutor(1) as pool, warming.api.watch(contract.API, "NodeModelStore") as events:
        following = pool.submit(missing, events)
        yield
    assert following.result() == [], f"artifacts that node-a did not pin for a moment {when}"


@pytest.mark.rule("MP-PIN-02", "MP-RES-09")
def test_a_new_worker_drops_no_pin(warming: PrefetchWorld) -> None:
    """Two namespaces pin a model each on node-a, and a prefetch that pins on node-b is deleted
    while the worker is down. The new worker must remove that pin. No version of node-a's object may
    lack a pin, because a copy whose pin is gone for a moment can be collected.
    """
    warming.binding(namespace="team-b", allowPinned=True)
    mine = warming.model("mine")
    theirs = warming.model("theirs", 2_000, "team-b")
    for node in NODES:
        warming.label(node, {"pool": node})
        warming.report(node, warming.entry(mine), warming.entry(theirs))
    for each in (mine, theirs):
        warming.prefetch(
            each, namespace=each.namespace, retention=PINNED, placement=in_pool("node-a")
        )
    warming.prefetch(mine, "deleted", retention=PINNED, placement=in_pool("node-b"))
    warming.wait_for_pins("node-a", mine, theirs)
    warming.wait_for_pins("node-b", mine)
    with never_unpinned(warming, "during a restart of the worker", mine, theirs):
        with warming.world.worker_stopped():
            warming.delete("ModelPrefetch", "deleted")
        warming.did("a new worker started, after a prefetch was deleted while none ran")
        warming.world.stay_idle(30)
        warming.wait_for_pins("node-a", mine, theirs)
    with judging("MP-RES-09"):
        warming.wait_for_pins("node-b")


@pytest.mark.rule("MP-PIN-02")
def test_pins_of_all_namespaces_are_merged(warming: PrefetchWorld) -> None:
    """Prefetches of the same names in two namespaces pin two models, one of them three times, and
    withdraw one by one. Each digest must stay in spec.pinned, once, until its last pin goes. On
    the emulator, the worker's watch misses the last deletion and expires.
    """
    warming.binding(namespace="team-b", allowPinned=True)
    mine = warming.model("model")
    theirs = warming.model("model", 2_000, "team-b")
    twin = warming.model("twin", namespace="team-b")
    for artifact, name in ((mine, "warm"), (theirs, "warm"), (mine, "again"), (twin, "again")):
        warming.prefetch(artifact, name, namespace=artifact.namespace, retention=PINNED)
    for node in NODES:
        warming.report(node, warming.entry(mine), warming.entry(theirs))
        warming.wait_for_pins(node, mine, theirs)
    with never_unpinned(warming, "while team-b kept pinning both digests", twin, theirs):
        warming.delete("ModelPrefetch", "warm")
        warming.change("ModelPrefetch", "again", retention=None)
        warming.world.stay_idle(30)
        warming.wait_for_pins("node-a", twin, theirs)
    with warming.world.watches_interrupted("modelprefetches"):
        warming.delete("ModelPrefetch", "again", "team-b")
    warming.did("ModelPrefetch team-b/again was deleted while the watch was interrupted")
    for node in NODES:
        warming.wait_for_pins(node, theirs)


@pytest.mark.rule("MP-PIN-02")
def test_pins_and_configuration_do_not_undo_each_other(warming: PrefetchWorld) -> None:
    """A Setting and a store change while a model is pinned, the pin goes and returns, and the
    NodeModelStore is deleted. Pins and configuration must each survive the other's changes, and the
    new object must get both.
    """
    artifact = warming.world.artifact()

    def expect(count: int, *pinned: Artifact) -> None:
        warming.expect("download.concurrency of node-a", lambda: concurrency(warming), count)
        assert warming.pinned("node-a") == [each.digest for each in pinned], (
            f"spec.pinned of node-a when its concurrency has become {count}"
        )

    warming.prefetch(artifact, retention=PINNED)
    warming.report("node-a", warming.entry(artifact))
    warming.wait_for_pins("node-a", artifact)
    with never_unpinned(warming, "while a Setting and a store changed", artifact):
        warming.world.come_to_rest()
        warming.world.set_setting("model-store-download-concurrency", "3")
        warming.did("the Setting of the concurrency became 3")
        expect(3, artifact)
        warming.change("ModelStore", "pool", download={"concurrency": 4})
        expect(4, artifact)
    warming.remove("ModelPrefetch", "warm")
    warming.wait_for_pins("node-a")
    assert concurrency(warming) == 4, "download.concurrency of node-a after its pin was removed"
    warming.prefetch(artifact, retention=PINNED)
    warming.wait_for_pins("node-a", artifact)
    warming.delete("NodeModelStore", "node-a")
    warming.report("node-a", warming.entry(artifact))
    warming.wait_for_pins("node-a", artifact)
    expect(4, artifact)


def concurrency(warming: PrefetchWorld, node: str = "node-a") -> int:
    """Return a node's download concurrency, 0 while it has no object."""
    spec = warming.world.nodes[node].store().get("spec", {})
    return int(spec.get("download", {}).get("concurrency", 0))


@pytest.mark.rule("MP-PIN-03")
def test_a_copy_unused_for_the_ttl_is_unpinned(warming: PrefetchWorld) -> None:
    """Two copies were last used 50 and 46 hours ago, under a TTL of 48 hours that later changes. A
    copy must be unpinned only while no Pod mounts it and its last use is older than the current TTL
    of every prefetch that pins it.
    """
    artifact = warming.model("model")
    other = warming.model("other", 2_000)
    warming.prefetch(artifact, retention={"pinned": True, "ttlAfterLastUse": "48h"})
    for node, hours in (("node-a", 50), ("node-b", 46)):
        warming.report(node, warming.entry(other), warming.entry(artifact, unused_hours=hours))
    warming.did("node-a and node-b reported last uses 50 and 46 hours ago")
    warming.wait_for_pins("node-a")
    warming.wait_for_pins("node-b", artifact)
    warming.report("node-a", warming.entry(other), warming.entry(artifact))
    warming.did("node-a reported a use in this hour")
    warming.wait_for_pins("node-a", artifact)
    warming.report("node-a", warming.entry(artifact, unused_hours=50, referenced=True))
    warming.change("ModelPrefetch", "warm", retention={"ttlAfterLastUse": "2400m"})
    warming.wait_for_pins("node-b")
    warming.did("a Pod has kept the copy of node-a mounted for longer than the TTL")
    warming.wait_for_pins("node-a", artifact)
    warming.report("node-a", warming.entry(artifact, unused_hours=50))
    warming.wait_for_pins("node-a")
    warming.change("ModelPrefetch", "warm", retention={"ttlAfterLastUse": "45h210m"})
    warming.wait_for_pins("node-b", artifact)
    warming.prefetch(artifact, "longer", retention={"pinned": True, "ttlAfterLastUse": "99.5h"})
    warming.wait_for_pins("node-a", artifact)


@pytest.mark.rule("MP-PIN-03")
def test_ttl_expiry_alone_removes_a_pin(warming: PrefetchWorld) -> None:
    """One copy has an hour of its TTL left and another five, and nothing happens for two hours. The
    first pin must go, though not in the first half hour, and the second must stay.
    """
    while warming.world.now() % 3600 > 1500:  # the TTL may count from the beginning of this hour
        warming.world.advance(300)
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention={"pinned": True, "ttlAfterLastUse": "5h"})
    warming.report("node-a", warming.entry(artifact))
    warming.report("node-b", warming.entry(artifact, unused_hours=4))
    warming.wait_for_pins("node-b", artifact)
    warming.world.advance(1800)
    assert warming.pinned("node-b") == [artifact.digest], (
        "spec.pinned of node-b before its TTL ends"
    )
    warming.world.advance(5401)
    warming.did("the copies of node-a and node-b were unused for 2 and 6 hours, with a TTL of 5h")
    warming.wait_for_pins("node-b")
    warming.wait_for_pins("node-a", artifact)
