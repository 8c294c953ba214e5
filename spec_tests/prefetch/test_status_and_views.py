"""prefetch#status-and-views: what a prefetch says of its nodes, from their own reports."""

import re
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.pods import Artifact
from spec_tests.scenario import Worlds
from spec_tests.strict_dict import only
from spec_tests.warming import PrefetchWorld, in_pool, node_of, registered

pytestmark = pytest.mark.worker

NODES: Final = ("node-a", "node-b", "node-c")


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker, three nodes whose status the test writes, and a ModelStoreBinding."""
    warming = registered(worlds, NODES)
    warming.store()
    warming.binding(allowPinned=True)
    return warming


@pytest.fixture
def artifact(warming: PrefetchWorld) -> Artifact:
    """Give a resolved artifact."""
    return warming.world.artifact()


def wait_for_counts(warming: PrefetchWorld, desired: int, ready: int, downloading: int) -> None:
    """Wait until the status has these node counts."""
    wanted = {"desiredNodes": desired, "readyNodes": ready, "downloadingNodes": downloading}

    def counts() -> dict[str, int]:
        status = warming.status()
        return {key: status.get(key, 0) for key in wanted}

    warming.expect("the status of the prefetch", counts, wanted)


def failed(artifact: Artifact) -> dict[str, Any]:
    """Return the entry of a download that failed."""
    return {
        "digest": artifact.digest,
        "state": "Failed",
        "reason": "IntegrityMismatch",
        "message": "a file differs from what the hub listed",
    }


@pytest.mark.rule("MP-STA-01")
def test_the_counts_follow_the_nodes_reports(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Three targets report the model in changing states, and one loses its NodeModelStore. Ready
    must count as ready, Downloading and no entry as downloading, and Failed as neither.
    """
    warming.prefetch(artifact)
    wait_for_counts(warming, 3, 0, 3)
    warming.report("node-a", warming.entry(artifact))
    warming.report("node-b", warming.entry(artifact, "Downloading", downloadedBytes=1))
    wait_for_counts(warming, 3, 1, 2)
    warming.report("node-b", failed(artifact))
    wait_for_counts(warming, 3, 1, 1)
    warming.report("node-a")
    wait_for_counts(warming, 3, 0, 2)
    warming.report("node-b", warming.entry(artifact))
    wait_for_counts(warming, 3, 1, 2)
    warming.delete("NodeModelStore", "node-b")
    wait_for_counts(warming, 3, 0, 3)


@pytest.mark.rule("MP-STA-01")
def test_other_nodes_and_digests_are_not_counted(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """Two prefetches of one model have different targets, and nodes hold another model too. Each
    must count only its own digest on its own targets, also after those have changed.
    """
    other = warming.model("other")
    for node in NODES[:2]:
        warming.label(node, {"pool": "a"})
    warming.report("node-a", warming.entry(other))
    warming.report("node-c", warming.entry(artifact))
    warming.prefetch(artifact, placement=in_pool("a"))
    warming.prefetch(artifact, "wide")
    wait_for_counts(warming, 2, 0, 2)
    warming.report("node-b", warming.entry(other), warming.entry(artifact))
    wait_for_counts(warming, 2, 1, 1)
    warming.expect(
        "readyNodes of the prefetch of all nodes",
        lambda: warming.status("wide").get("readyNodes"),
        2,
    )
    warming.change("ModelPrefetch", "warm", artifactRef={"name": other.name})
    wait_for_counts(warming, 2, 2, 0)
    warming.report("node-a", failed(other))
    wait_for_counts(warming, 2, 1, 0)
    warming.label("node-b", {"pool": None})
    wait_for_counts(warming, 1, 0, 0)


@pytest.mark.rule("MP-STA-02")
def test_available_when_enough_nodes_are_ready(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Nodes become ready, join, fail and lose their copy, and minReady changes. Available must be
    True exactly while minReady targets are ready, or all of them if it is 0.
    """
    for node in NODES[:2]:
        warming.label(node, {"pool": "a"})
    warming.prefetch(artifact, placement=in_pool("a"))
    for ready, node in enumerate(NODES[:2], 1):
        warming.wait("Available", "False")
        warming.report(node, warming.entry(artifact))
        wait_for_counts(warming, 2, ready, 2 - ready)
    warming.wait("Available", "True")
    warming.label("node-c", {"pool": "a"})
    warming.wait("Available", "False")
    warming.report("node-c", failed(artifact))
    for min_ready, status in ((1, "True"), (3, "False"), (2, "True"), (0, "False"), (2, "True")):
        warming.change("ModelPrefetch", "warm", minReady=min_ready)
        warming.did(f"minReady became {min_ready}, with two nodes ready and one failed")
        warming.wait("Available", status)
    warming.report("node-a")
    warming.wait("Available", "False")


@pytest.mark.rule("MP-STA-03")
@WITH_ADDITION
def test_progressing_until_every_target_is_delivered(
    warming: PrefetchWorld, artifact: Artifact, *, addition: bool
) -> None:
    """Three targets become ready, and one then loses its copy. Progressing must be True exactly
    while a target lacks the model. Our addition asks that also under a minReady of 1.
    """
    if addition:
        warming.prefetch(artifact, minReady=1)
    else:
        warming.prefetch(artifact)
    warming.wait("Progressing", "True")
    for node in NODES[:2]:
        warming.report(node, warming.entry(artifact))
    warming.report("node-c", warming.entry(artifact, "Downloading"))
    wait_for_counts(warming, 3, 2, 1)
    warming.wait("Progressing", "True", within_seconds=0)
    warming.report("node-c", warming.entry(artifact))
    warming.wait("Progressing", "False")
    warming.report("node-a")
    warming.wait("Progressing", "True")


@pytest.mark.rule("MP-STA-03")
@WITH_ADDITION
def test_a_failed_node_degrades_the_prefetch(
    warming: PrefetchWorld, artifact: Artifact, *, addition: bool
) -> None:
    """Two of three targets fail, one recovers, and the other leaves the targets. Degraded must be
    True exactly while a target has failed with this model, also when enough others are ready.
    """
    for node in NODES:
        warming.label(node, {"pool": "a"})
    warming.report("node-a", failed(artifact.with_digest("sha256:" + "cd" * 32)))
    warming.prefetch(artifact, minReady=2, placement=in_pool("a"))
    warming.wait("Degraded", "False")
    warming.report("node-c", failed(artifact))
    found = warming.wait("Degraded", "True")
    if addition:
        why = [failed(artifact)[key] for key in ("reason", "message")]
        assert any(text in str(found) for text in why), (
            f"Degraded must repeat one of {why}, but is {found}"
        )
    warming.report("node-b", failed(artifact))
    for node in ("node-a", "node-c"):
        warming.report(node, warming.entry(artifact))
    warming.wait("Available", "True")
    warming.wait("Degraded", "True", within_seconds=0)
    warming.label("node-b", {"pool": None})
    warming.wait("Degraded", "False")
    for entry, status in ((failed(artifact), "True"), (warming.entry(artifact), "False")):
        warming.report("node-c", entry)
        warming.wait("Degraded", status)


def expiring_prefetch(warming: PrefetchWorld, artifact: Artifact, stale: int, **spec: Any) -> None:
    """Create a prefetch with a TTL of two days, which has expired on the first `stale` nodes."""
    retention = {"pinned": True, "ttlAfterLastUse": "48h"}
    for number, node in enumerate(NODES):
        hours = 90 if number < stale else 1
        warming.report(node, warming.entry(artifact, unused_hours=hours))
    warming.prefetch(artifact, retention=retention, **spec)


@pytest.mark.rule("MP-STA-04", "MP-STA-01")
def test_lapsed_counts_expired_copies(warming: PrefetchWorld, artifact: Artifact) -> None:
    """One of three copies has outlived its TTL, then a second, and one of them is collected. Lapsed
    must be True and count them. They must be unpinned, count as neither ready nor downloading, and
    not be warmed again.
    """
    expiring_prefetch(warming, artifact, stale=1)
    wait_for_lapses(warming, 1)
    warming.report("node-b", warming.entry(artifact, unused_hours=90))
    wait_for_lapses(warming, 2)
    with judging("MP-STA-01"):
        wait_for_counts(warming, 3, 1, 0)
    warming.wait("Available", "False")
    for node in NODES[:2]:
        warming.wait_for_pins(node)
    for pod in warming.pods():  # A worker may have begun with a Pod on every target.
        warming.evict(pod)
    warming.report("node-a")
    warming.world.advance(60)
    assert_still_lapsed(warming, NODES[:2], "a minute after node-a collected its lapsed copy")


def wait_for_lapses(warming: PrefetchWorld, count: int) -> None:
    """Wait until the prefetch's condition Lapsed is True, and reports `count` expired copies."""
    warming.wait("Lapsed", "True")

    def said() -> int | str:
        message: str = warming.condition("Lapsed").get("message", "")
        if re.search(rf"\b{count}\b", message):
            return count
        return message

    warming.expect("the number of lapsed copies in the message of Lapsed", said, count)


def assert_still_lapsed(warming: PrefetchWorld, stale: tuple[str, ...], when: str) -> None:
    """Fail if a node with a lapsed copy has a Pod or a pin, or if the condition has ended."""
    warmed = [node for node in map(node_of, warming.pods()) if node in stale]
    assert warmed == [], f"the lapsed nodes with a warm-up Pod {when}"
    assert [node for node in stale if warming.pinned(node)] == [], (
        f"the lapsed nodes with a pin {when}"
    )
    assert warming.condition("Lapsed")["status"] == "True", f"Lapsed {when}"


@pytest.mark.rule("MP-STA-04")
def test_a_collected_copy_stays_lapsed(warming: PrefetchWorld, artifact: Artifact) -> None:
    """A node collects its lapsed copy, and the worker restarts. The copy must stay lapsed, and not
    be warmed again.
    """
    expiring_prefetch(warming, artifact, stale=1)
    warming.wait("Lapsed", "True")
    warming.wait_for_pins("node-a")
    for pod in warming.pods():
        warming.evict(pod)
    warming.report("node-a")
    warming.world.restart_worker()
    warming.world.stay_idle(15)
    assert_still_lapsed(warming, NODES[:1], "after a collection and a restart of the worker")


@pytest.mark.rule("MP-STA-04")
def test_a_lapse_ends_with_the_next_use(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Two of three copies have lapsed under a minReady of 2. Lapsed must be True until a Pod mounts
    one, again when minReady rises, with or without pins, and end when the TTL is removed.
    """
    expiring_prefetch(warming, artifact, stale=2, minReady=2)
    warming.wait("Lapsed", "True")
    warming.report("node-a", warming.entry(artifact, referenced=True))
    warming.wait("Lapsed", "False")
    warming.change("ModelPrefetch", "warm", minReady=3, retention={"pinned": False})
    warming.wait("Lapsed", "True")
    warming.change("ModelPrefetch", "warm", retention=None)
    warming.wait("Lapsed", "False")


@pytest.mark.rule("MP-STA-05")
def test_lapsed_is_false_unless_expiry_is_the_only_cause(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """One of three copies lapses, while another target in turn lacks the model, downloads it, fails
    and is ready. Lapsed may be True only while that target is ready and all three are needed.
    """
    expiring_prefetch(warming, artifact, stale=0)
    wait_for_counts(warming, 3, 3, 0)
    warming.wait("Lapsed", "False")
    stale = warming.entry(artifact, unused_hours=90)
    warming.report("node-a", stale)
    # A node may remember the last use of an earlier copy.
    for entries in ([], [stale | {"state": "Downloading"}], [stale | failed(artifact)]):
        warming.report("node-c", *entries)
        warming.wait("Lapsed", "False")
        warming.report("node-c", warming.entry(artifact))
        warming.wait("Lapsed", "True")
    warming.change("ModelPrefetch", "warm", minReady=2)
    warming.wait("Lapsed", "False")


@pytest.mark.rule("MP-STA-06")
def test_prefetch_printer_columns(warming: PrefetchWorld, artifact: Artifact) -> None:
    """One of a prefetch's three targets is ready. Its row in kubectl's table must show the
    prefetch, its artifact, and the numbers of ready and desired nodes.
    """
    warming.prefetch(artifact, retention={"pinned": True})
    warming.report("node-a", warming.entry(artifact))
    wait_for_counts(warming, 3, 1, 2)
    path = f"/apis/{contract.API}/namespaces/team-a/modelprefetches"
    table = warming.world.admin.table(path)
    cells = only(table["rows"], "row")["cells"]
    shown = {word for cell in cells for word in re.findall(r"\w+", str(cell))}
    assert shown >= {"warm", "model", "1", "3"}, (
        f"the row must show the prefetch, its artifact and 1 of 3 ready nodes, but is {cells}"
    )
    columns = [each["name"] for each in table["columnDefinitions"]]
    row = dict(zip(columns, cells, strict=True))
    if {"Ready", "Desired"} <= row.keys():
        assert str(row["Ready"]) == "1", "the cell Ready"
        assert str(row["Desired"]) == "3", "the cell Desired"


@pytest.mark.rule("MP-STA-06")
def test_a_prefetch_supports_all_verbs_and_only_the_status_subresource(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """A prefetch is created, read, updated, patched, listed and deleted. All of that must work, and
    discovery must list no subresource other than status.
    """
    warming.prefetch(artifact)
    namespace = warming.get("ModelPrefetch", "warm")["metadata"]["namespace"]
    warming.api.modify(
        contract.API,
        "ModelPrefetch",
        "warm",
        lambda found: found["spec"].update(minReady=1),
        namespace=namespace,
    )
    warming.change("ModelPrefetch", "warm", minReady=2)
    stored = warming.api.list(contract.API, "ModelPrefetch", namespace=namespace)
    assert [each["spec"]["minReady"] for each in stored] == [2], (
        "minReady in the list of prefetches"
    )
    listed = warming.world.admin.read(f"/apis/{contract.API}")
    served = {
        entry["name"]: set(entry["verbs"])
        for entry in listed["resources"]
        if entry["name"].startswith("modelprefetches")
    }
    assert set(served) - {"modelprefetches/status"} == {"modelprefetches"}, (
        "the resources and subresources in discovery, apart from status"
    )
    verbs = {"get", "list", "watch", "create", "update", "patch", "delete"}
    assert sorted(verbs - served["modelprefetches"]) == [], "the verbs that modelprefetches lacks"
    warming.delete("ModelPrefetch", "warm")
