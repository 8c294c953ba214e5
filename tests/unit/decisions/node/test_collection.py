"""Which trees, partial downloads and failure records are collected, and in which order."""

from gpustack_delivery.decisions.node.collection import (
    StoredTree,
    choose_failures,
    choose_partials,
    choose_trees,
)

NOW = 1_000_000.0
DAY = 24 * 3600.0


def chosen(*trees: StoredTree, **kept: set[str]) -> list[str]:
    """Return the digests that garbage collection may remove at NOW, in order of removal."""
    sets = {"referenced": set[str](), "pinned": set[str](), "downloading": set[str]()} | kept
    return [tree.digest for tree in choose_trees(trees, **sets, now=NOW)]


def test_trees_are_ordered_by_last_use_and_then_by_digest() -> None:
    trees = [StoredTree("c", 1, 100.0), StoredTree("a", 1, 300.0), StoredTree("b", 1, 100.0)]
    assert chosen(*trees) == ["b", "c", "a"]


def test_trees_in_use_pinned_or_downloading_are_no_candidates() -> None:
    trees = [StoredTree(name, 1, 0.0) for name in "abcd"]
    assert chosen(*trees, referenced={"a"}, pinned={"b"}, downloading={"c"}) == ["d"]


def test_a_tree_has_ten_minutes_of_grace() -> None:
    """A cached model may be garbage-collected from exactly 600 seconds after its last use."""
    young = StoredTree("young", 1, NOW - 599.0)
    ripe = StoredTree("ripe", 1, NOW - 600.0)
    assert chosen(young, ripe) == ["ripe"]


def test_a_partial_expires_a_day_after_the_last_mount_request() -> None:
    """It is kept while an attempt writes it, or if that request seems to be in the future."""
    partials = {"old": NOW - DAY, "busy": 0.0, "fresh": NOW - DAY + 1, "ahead": NOW + 400 * DAY}
    assert choose_partials(partials, downloading={"busy"}, now=NOW) == {"old"}


def test_a_failure_record_expires_after_a_day_unless_the_digest_is_present() -> None:
    records = {"old": NOW - DAY, "present": 0.0, "fresh": NOW - DAY + 1}
    assert choose_failures(records, present={"present"}, now=NOW) == {"old"}


def test_a_clock_that_was_set_back_protects_nothing_for_ever() -> None:
    """A model or failure record dated a year ahead is collected; one a minute ahead is kept."""
    slip = NOW + 60.0
    ahead = NOW + 400 * DAY
    assert chosen(StoredTree("slip", 1, slip), StoredTree("ahead", 1, ahead)) == ["ahead"]
    records = {"slip": slip, "ahead": ahead}
    assert choose_failures(records, present=set(), now=NOW) == {"ahead"}
