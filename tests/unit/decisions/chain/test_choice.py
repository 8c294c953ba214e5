"""Tests how nodes choose their download sources, mostly in a seeded simulation of 100 nodes.

Times are compared with 100 equal nodes that all start together, where a hop takes one tick.
"""

from collections import Counter
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from gpustack_delivery.decisions.chain.choice import STALL_SECONDS, choose
from gpustack_delivery.decisions.chain.order import reading_order, search_order
from gpustack_delivery.decisions.chain.shares import share_out
from gpustack_delivery.decisions.chain.slow_sources import Cooldowns
from gpustack_delivery.decisions.chain.speed_probes import find_bottleneck
from gpustack_delivery.decisions.chain.state import ChainFacts, ChainState, Neighbour, Sources
from tests.network.faults import Fault, Link, Way
from tests.performance.real_models import MODEST_HUB, Rates, simulate, slowest
from tests.unit.decisions.chain.fleet_simulation import LINK, TICK, Fleet, Node

COUNT = 100
SECONDS = 90
CHAIN = SECONDS + COUNT * TICK


def slowed(
    fleet: Fleet, places: list[int], links: str = "up down", part: float = 0.1
) -> list[Node]:
    """Reduce the bandwidth of some nodes, and return the remaining nodes."""
    for place in places:
        for link in links.split():
            setattr(fleet.nodes[place], link, LINK * part)
    return [node for node in fleet.nodes if node.place not in places]


@pytest.mark.parametrize("origin_rate", [LINK, LINK / 3])
def test_the_origin_sends_one_copy_and_each_node_queries_few_peers(origin_rate: float) -> None:
    fleet = Fleet(1, COUNT, SECONDS * origin_rate / LINK, origin_rate)
    assert fleet.run(fleet.nodes) <= 1.1 * CHAIN
    assert fleet.copies <= 1.03
    assert sum(len(node.asked) for node in fleet.nodes) <= 5 * COUNT


@pytest.mark.parametrize(
    ("places", "links"),
    [
        ([0], "up down"),
        ([1], "up down"),
        ([50], "up down"),
        ([0, 1], "up down"),
        ([5, 6], "up down"),
        ([50], "up"),
        ([0], "from_origin"),
    ],
    ids=str,
)
def test_slow_nodes_do_not_delay_the_others(places: list[int], links: str) -> None:
    fleet = Fleet(2, COUNT, SECONDS, origin_rate=10 * LINK)
    assert fleet.run(slowed(fleet, places, links)) <= 1.2 * CHAIN
    assert fleet.copies <= 1.05


@pytest.mark.parametrize(
    ("place", "part", "links"),
    [(0, 0.4, "up down"), (1, 0.4, "up down"), (4, 0.4, "up"), (4, 0.7, "down")],
)
@pytest.mark.parametrize("since_seconds", [0, 30])
def test_a_moderately_slow_node_delays_the_others_only_a_little(place, part, links, since_seconds):
    fleet = Fleet(2, 10, 2 * SECONDS)
    fleet.run_until(since_seconds)
    assert fleet.run(slowed(fleet, [place], links, part)) <= 1.25 * 2 * SECONDS
    assert fleet.copies <= 1.05


def test_downstream_peers_of_a_faster_root_do_not_switch_to_the_origin():
    fleet = Fleet(2, 10, 2 * SECONDS, origin_rate=10 * LINK)
    for node in fleet.nodes:
        node.from_origin = node.down = 2 * LINK
    assert fleet.run(fleet.nodes) <= 1.25 * 2 * SECONDS
    assert fleet.copies <= 1.25


@pytest.mark.parametrize("place", range(8))
def test_a_slow_node_is_bypassed_in_a_short_download_too(place: int) -> None:
    fleet = Fleet(3, 8, 22)
    assert fleet.run(slowed(fleet, [place])) <= 1.6 * 24
    assert fleet.copies <= 1.05


@pytest.mark.parametrize(
    ("ready", "rate", "copies"),
    [(1, LINK, 0.03), (50, LINK, 0), (1, LINK / 20, 1.03), (3, LINK / 20, 1.03)],
)
def test_ready_nodes_replace_the_origin_unless_they_are_far_slower(
    ready: int, rate: float, copies: float
) -> None:
    fleet = Fleet(4, COUNT, SECONDS)
    for node in fleet.random.sample(fleet.nodes, ready):
        fleet.make_ready(node)
        node.up = rate
    assert fleet.run(fleet.nodes) <= 1.3 * CHAIN
    assert fleet.copies <= copies


def with_deaths(fleet: Fleet) -> None:
    """Make the first two nodes and ten random ones die at random times during the download."""
    for node in fleet.nodes[:2] + fleet.random.sample(fleet.nodes, 10):
        node.dies_at = fleet.random.uniform(5, SECONDS)


def with_late_joins(fleet: Fleet, count: int) -> None:
    """Make `count` random nodes start late, at random times in the first 30 seconds."""
    for node in fleet.random.sample(fleet.nodes, count):
        node.starts_at = fleet.random.uniform(0, 30)


@pytest.mark.parametrize("seed", [2, 5])
def test_each_node_that_dies_silently_adds_a_few_seconds(seed: int) -> None:
    """With seed 2, the root's successor dies eight seconds after it."""
    fleet = Fleet(seed, COUNT, SECONDS)
    with_deaths(fleet)
    assert fleet.run(fleet.nodes) <= CHAIN + 12 * 3.5
    assert fleet.copies <= 1.2


def test_nodes_that_start_one_by_one_form_one_chain() -> None:
    """Nodes that start at random times finish about as fast as one chain, with one origin download.

    A node that fed two others would halve the speed of all nodes downstream.
    """
    fleet = Fleet(6, COUNT, SECONDS)
    with_late_joins(fleet, COUNT)
    assert fleet.run(fleet.nodes) <= 30 + 1.1 * CHAIN
    assert fleet.copies <= 1.05


@pytest.mark.parametrize("seed", [5, 7, 9])
def test_a_fleet_copes_with_dead_late_and_slow_nodes_at_once(seed: int) -> None:
    fleet = Fleet(seed, COUNT, SECONDS)
    with_deaths(fleet)
    with_late_joins(fleet, 20)
    assert fleet.run(slowed(fleet, fleet.random.sample(range(COUNT), 5))) <= 1.75 * CHAIN
    # Up to three nodes that dead peers have left with a slow source may stay at the origin.
    assert sum(node.stall_budget.origin_speed > LINK / 10 for node in fleet.nodes) <= 3
    fallbacks = sorted(node.origin_sent for node in fleet.nodes if node.stall_budget.origin_speed)
    assert fleet.copies - sum(fallbacks[-3:]) / fleet.size <= 1.1


@pytest.mark.parametrize("down", [(0, 60), (10, 60)])
def test_an_api_server_outage_causes_no_second_origin_download(down: tuple[float, float]) -> None:
    fleet = Fleet(10, COUNT, 30)
    fleet.nodes[0].dies_at = 20
    for node in fleet.nodes:
        node.faults[Link.API] = Fault(Way.REFUSED, *down)
    fleet.run(fleet.nodes)
    assert fleet.copies <= 1.05


@pytest.mark.parametrize("sharded", [False, True])
def test_ready_nodes_feed_many_chains(sharded):
    """If 80 nodes have the model, the other 120 read it from them in parallel chains.

    None uses the origin. In a single chain, the last node would wait for twelve seconds.
    """
    fleet = simulate(200, 16, MODEST_HUB, ready=80, sharded=sharded)
    assert slowest(fleet) <= 0.6 * 16e9 / MODEST_HUB.hub
    assert fleet.copies == 0


@pytest.mark.parametrize(("seconds", "branches"), [(4, True), (30, False)])
def test_a_chain_branches_only_if_its_delays_outlast_the_download(seconds, branches):
    """A node feeds two peers only if the latency of a single chain would exceed the download time.

    All links are equally fast, so a fork halves the speed. The 200 hops add up to 20 seconds.
    """
    fleet = simulate(200, seconds, Rates(LINK, LINK), sharded=False)
    assert any(node.state.sources.branch for node in fleet.nodes) == branches
    assert slowest(fleet) <= min(2 * seconds + 8, seconds + 23)
    assert fleet.copies <= 1.05


def limited_by_the_origin(count):
    """Return `count` nodes that each need 200 s to get a sharded model from the origin."""
    fleet = Fleet(11, count, 20, origin_rate=100 * LINK, sharded=True)
    for node in fleet.nodes:
        node.from_origin = LINK / 10
    return fleet


@pytest.mark.parametrize(("count", "seconds"), [(2, 125), (4, 60), (30, 65)])
def test_cold_nodes_share_the_download_from_the_origin(count, seconds):
    fleet = limited_by_the_origin(count)
    assert fleet.run(fleet.nodes) <= seconds
    assert fleet.copies <= 1.03


@pytest.mark.parametrize("place", range(4))
@pytest.mark.parametrize(
    "trouble",
    [("starts_at", 20), ("dies_at", 20), ("from_origin", LINK / 200), ("up", LINK / 200)],
    ids=["late", "dead", "slow from the origin", "slow to its peers"],
)
def test_one_impaired_node_of_four_does_not_stall_a_shared_download(place, trouble):
    fleet = limited_by_the_origin(4)
    setattr(fleet.nodes[place], *trouble)
    others = [node for node in fleet.nodes if node.place != place]
    assert fleet.run(others) <= 130
    assert sum(node.origin_sent for node in others) <= 1.25 * fleet.size


@pytest.mark.parametrize("origin_rate", [LINK / 3, LINK, 100 * LINK])
@pytest.mark.parametrize("count", [4, 16])
def test_sharing_adds_little_time_when_bandwidth_is_the_limit(count, origin_rate):
    plain, shared = (Fleet(12, count, SECONDS, origin_rate, sharded=on) for on in (False, True))
    assert shared.run(shared.nodes) <= 1.15 * plain.run(plain.nodes)
    assert shared.copies <= 1.1


@pytest.mark.parametrize("place", [4, 6])
def test_sharing_continues_after_the_helpers_bypass_a_slow_node(place):
    fleet = limited_by_the_origin(8)
    assert fleet.run(slowed(fleet, [place], "down", 1 / 200)) <= 200 / 2


def test_a_new_helper_that_falls_behind_still_bypasses_a_slow_uplink():
    fleet = Fleet(114, 4, 4, origin_rate=100 * LINK, sharded=True)
    for node in fleet.nodes:
        node.from_origin = LINK / 30
    assert fleet.run(slowed(fleet, [2], "up", 1 / 200)) <= 4 * 30 / 2
    assert fleet.copies <= 1.1


def test_sharing_goes_on_after_a_slow_start():
    """Nodes still split the origin download among themselves after a slow origin has recovered.

    When the origin speeds up, the usual delay between peers briefly makes them seem to fall behind.
    """
    fleet = limited_by_the_origin(8)
    for node in fleet.nodes:
        node.faults[Link.HUB] = Fault(Way.CRAWLING, ends_at=90, crawl_rate=LINK / 200)
    assert fleet.run(fleet.nodes) <= 90 + 200 / 2


def test_sharing_ends_if_it_overloads_the_links():
    """Splitting the download among nodes costs no time if the origin alone fills a node's link.

    Here a node that joins late also uses up the spare upload bandwidth of one of them.
    """
    fleet = Fleet(1, 5, 600, origin_rate=100 * LINK, sharded=True)
    fleet.nodes[-1].starts_at = 10
    assert fleet.run(fleet.nodes) <= 1.05 * 600


def facts(*others: Neighbour, **changed: Any) -> ChainFacts:
    """Return the input to `choose` for a node that has a tenth of the tree, with these peers."""
    known = {other.node: other for other in others}
    made = ChainFacts("own", 0, 1000, 100, 100, True, [*known], [], known.get, 1, lambda: True)  # noqa: FBT003
    return replace(made, **changed)


@pytest.mark.parametrize(("read_ahead_mib", "stays"), [(0, False), (24, True)])
def test_what_a_helper_has_read_ahead_counts_as_progress(read_ahead_mib, stays):
    """A helper that has sent nothing for ten seconds is kept only if it has buffered bytes.

    A helper is a peer that fetches some files from the origin for the first node of the chain.
    """
    helper = Neighbour("b", precedes=False, can_help=True, read_ahead_bytes=read_ahead_mib << 20)
    state = ChainState(0, sources=Sources(origin=True))
    for now, own_mib in [(0, 88), (8, 64), (18, 34)]:
        missing = [own_mib << 20, 64 << 20, 0, 0]
        state = share_out(state, facts(helper, now=now, size_bytes=128 << 20, missing=missing))
    assert bool(state.sharing.helpers) == stays


def test_a_new_root_takes_over_the_helpers_of_the_one_it_replaces():
    helper = Neighbour("b", precedes=False, held_bytes=30 << 20, can_help=True, helps=True)
    missing = [2 << 30, 2 << 30, 0, 0]
    seen = facts(replace(helper, has_new_bytes=True), size_bytes=4 << 30, missing=missing)
    state = ChainState(0, sources=Sources(origin=True))
    assert not share_out(state, seen).sharing.helpers
    state = share_out(replace(state, passed=Cooldowns({"a": 300})), seen)
    assert list(state.sharing.helpers.values()) == ["b"]


@pytest.mark.parametrize(
    ("own_bytes", "roots_bytes", "replaced"),
    [([0, 9, 17, 33], [0, 8, 40, 41], False), ([0, 2, 4, 20], [0, 2, 4, 6], True)],
)
def test_a_root_is_replaced_for_its_speed_and_not_for_a_burst(own_bytes, roots_bytes, replaced):
    """A node replaces the root, the peer that reads from the origin, only if it is really faster.

    The first case has the MiB that were measured on real plugins that share one link to the origin.
    """
    state = ChainState(0, sources=Sources("root"))
    for now, own, theirs in zip((0, 2, 4, 6), own_bytes, roots_bytes, strict=True):
        root = Neighbour("root", precedes=True, held_bytes=theirs, is_root=True)
        state = find_bottleneck(state, facts(root, now=now, held_bytes=own, received_bytes=own))
    assert state.sources.origin == replaced


@pytest.mark.parametrize(
    ("read_ahead", "replaced"), [((0, 0, 0, 0), True), ((0, 20, 60, 80), False)]
)
def test_a_root_that_is_adding_streams_is_not_taken_for_a_slow_one(read_ahead, replaced):
    """Most of the bytes of new streams are read ahead, and so cannot be passed on at once."""
    state = ChainState(0, sources=Sources("root"))
    for now, own, ahead in zip((0, 2, 4, 6), (0, 6, 12, 30), read_ahead, strict=True):
        root = Neighbour("root", precedes=True, held_bytes=3 * now, is_root=True)
        root = replace(root, read_ahead_bytes=ahead)
        state = find_bottleneck(state, facts(root, now=now, held_bytes=own, received_bytes=own))
    assert state.sources.origin == replaced


def test_what_the_root_reads_ahead_during_a_speed_probe_is_not_the_probes_gain():
    state = ChainState(0, sources=Sources("root"))
    for now, ahead in zip((0, 2, 4, 6), (0, 0, 0, 50), strict=True):
        root = Neighbour("root", precedes=True, held_bytes=100 * now, is_root=True)
        root = replace(root, read_ahead_bytes=ahead)
        seen = facts(root, now=now, held_bytes=10 * now, received_bytes=10 * now)
        state = find_bottleneck(state, seen)
    assert not state.sources.origin


@pytest.mark.parametrize(("read_ahead_mib", "shared"), [(0, True), (44, False)])
def test_a_root_keeps_the_shares_that_it_has_nearly_read(read_ahead_mib, shared):
    helper = Neighbour("b", precedes=False, held_bytes=12 << 20, can_help=True)
    state = ChainState(0, sources=Sources(origin=True))
    for now, mib in [(0, 40), (4, 37)]:
        seen = facts(helper, now=now, size_bytes=160 << 20, missing=[mib << 20] * 4)
        state = share_out(state, replace(seen, read_ahead_bytes=read_ahead_mib << 20))
    assert bool(state.sharing.helpers) == shared


@pytest.mark.parametrize("better_alone", [False, True])
def test_a_root_appoints_no_helper_that_would_cost_it_its_streams(better_alone):
    helper = Neighbour("b", precedes=False, can_help=True)
    state = ChainState(0, sources=Sources(origin=True))
    for now in (0, 2, 4):
        seen = facts(helper, now=now, size_bytes=8 << 30, missing=[2 << 30] * 4)
        state = share_out(state, replace(seen, better_alone=better_alone))
        assert bool(state.sharing.helpers) != better_alone


@pytest.mark.parametrize(("probe_bytes", "replaced"), [(11, False), (30, True)])
def test_a_root_is_not_blamed_for_helpers_that_have_just_begun(probe_bytes, replaced):
    """A node that doubles its speed by trying the origin does not always replace the chain's root.

    If the root, the first node, has just asked it to fetch some files from the origin, that
    explains the gain. The node then takes over only if it gains much more.
    """
    state = ChainState(0, sources=Sources("root"))
    for now, own in zip((0, 2, 4, 6), (0, 6, 12, 12 + probe_bytes), strict=True):
        root = Neighbour(
            "root", precedes=True, held_bytes=3 * now, is_root=True, has_helpers=now > 2
        )
        seen = facts(root, now=now, held_bytes=own, received_bytes=own, share=0)
        state = find_bottleneck(state, seen)
    assert state.sources.origin == replaced


@pytest.mark.parametrize(("share", "passed"), [(None, ["b"]), (0, [])])
def test_a_share_that_begins_during_a_speed_probe_is_not_the_probes_gain(share, passed):
    """A new helper passed over a healthy one, whose share the root then fetched alone."""
    state = ChainState(0, sources=Sources("b"))
    root = Neighbour("root", precedes=True, is_root=True)
    for now, own in zip((0, 2, 4, 6), (0, 6, 12, 33), strict=True):
        followed = Neighbour("b", precedes=True, held_bytes=3 * now, source="root")
        seen = facts(followed, root, now=now, held_bytes=own, received_bytes=own)
        state = find_bottleneck(state, replace(seen, share=share if now > 4 else None))
    assert list(state.passed) == passed


@pytest.mark.parametrize(("its_source", "stays"), [("own", True), (None, False)])
def test_a_former_helper_that_is_ahead_does_not_displace_its_root(its_source, stays):
    """The node at the origin does not switch to a peer with more bytes that is downstream of it.

    In such a cycle, no node would download from the origin.
    """
    second = Neighbour("b", precedes=False, held_bytes=100, source=its_source)
    ahead = Neighbour("c", precedes=False, held_bytes=300, has_new_bytes=True, source="b")
    state = choose(ChainState(0, sources=Sources(origin=True)), facts(ahead, second))
    assert state.is_root == stays


@pytest.mark.parametrize(("end_bytes", "followed"), [(95, "end"), (10, "second")])
def test_a_node_joins_the_end_of_a_chain_unless_the_end_is_far_behind(end_bytes, followed):
    """A new node reads from the last node of the peer chain, or an earlier one if the last lags."""
    ahead = {"precedes": True, "held_bytes": 110, "has_new_bytes": True}
    chain = facts(
        Neighbour("root", **ahead, is_root=True, downstream="second", last="end"),
        Neighbour("second", **ahead),
        Neighbour("end", precedes=False, held_bytes=end_bytes),
        now=10,
    )
    assert choose(ChainState(0), chain).sources == Sources(followed)


@pytest.mark.parametrize(("silent", "asked"), [(False, {"root"}), (True, {"root", "b", "c"})])
def test_the_search_for_another_leader_overlaps_a_silent_roots_timeout(silent, asked):
    root = Neighbour("root", precedes=True, silent=silent, held_bytes=100, is_root=True)
    seen = facts(root, Neighbour("b", precedes=False), Neighbour("c", precedes=False))
    see = Mock(side_effect=seen.see)
    state = choose(ChainState(0, sources=Sources("root")), replace(seen, see=see))
    assert state.sources == Sources("root")
    assert {call.args[0] for call in see.call_args_list} == asked


def test_nodes_spread_evenly_over_neighbours_and_ready_nodes() -> None:
    """No two nodes query the same neighbour first, and no ready node is preferred by most."""
    nodes = [f"node-{number}" for number in range(40)]
    assert len({search_order("sha256:1", node, nodes, {})[0][0] for node in nodes}) == len(nodes)
    assert (
        max(Counter(reading_order(node, "abcd", {})[0] for node in nodes).values()) < len(nodes) / 2
    )


@pytest.mark.parametrize(
    ("other", "sources"),
    [
        (Neighbour("a", precedes=True, held_bytes=100), Sources("a")),
        (Neighbour("a", precedes=False, held_bytes=100), Sources(origin=True)),
        (Neighbour("a", precedes=False, held_bytes=100, is_root=True), Sources("a")),
        (Neighbour("a", precedes=True, is_root=True), Sources(origin=True)),
        (Neighbour("a", precedes=True, preparing=True), Sources("a")),
        (Neighbour("a", precedes=True, held_bytes=100, has_origin=False), Sources(origin=True)),
        (Neighbour("a", precedes=False, held_bytes=200, has_new_bytes=True), Sources("a")),
        (Neighbour("a", precedes=False, held_bytes=200, whole_only=True), Sources()),
    ],
    ids=["earlier", "later", "root", "behind", "preparing", "no origin", "ahead", "whole only"],
)
def test_one_of_two_nodes_downloads_from_the_origin(other: Neighbour, sources: Sources) -> None:
    assert choose(ChainState(0), facts(other)).sources == sources


@pytest.mark.parametrize("position", [0, 1, 3])
@pytest.mark.parametrize("why", ["a stuck root", "no API server"])
def test_stalled_nodes_fall_back_to_the_origin_one_after_another(position: int, why: str) -> None:
    """Without progress, a node turns to the origin after a delay that grows along the chain.

    It then stays at the origin, and does not return to the stalled peer.
    """
    stuck = Neighbour("a", precedes=True, has_lower_rank=True, held_bytes=100, is_root=True)
    seen = (
        facts(stuck, position=position)
        if "root" in why
        else facts(position=position, knows_chain=lambda: False)
    )
    state = choose(ChainState(0), seen)
    due = STALL_SECONDS * max(position, 1)
    assert not choose(state, replace(seen, now=due - 1)).sources.origin
    state = choose(state, replace(seen, now=due))
    assert choose(state, replace(seen, now=due + 1, held_bytes=101)).sources.origin


def test_a_slow_ready_node_is_used_if_no_other_source_is_left() -> None:
    state = ChainState(0, passed=Cooldowns({"a": STALL_SECONDS}))
    assert choose(state, facts(ready=["a"], has_origin=False)).sources == Sources(ready=("a",))
    assert choose(state, facts(has_origin=False)).stranded
