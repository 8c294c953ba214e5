"""Simulates each network fault of `faults.TABLE` in fleets with and without peer sync."""

import random
from math import inf

import pytest

from gpustack_delivery.decisions.chain.state import HOP_SECONDS
from tests.network.faults import PROMISED_SECONDS, TABLE, Fault, Link, Scope, Way
from tests.unit.decisions.chain.fleet_simulation import LINK, TICK, Fleet

SEEDS_BY_SIZE = {2: 8, 8: 4, 33: 2, 200: 1}


def history(link, way, scope, count, seed, *, peer_sync):
    """Simulate a random fleet with one network fault; return it and a description of the run.

    The origin could serve every node at full speed, so peer sync gets no unfair advantage.
    """
    chance = random.Random(f"{link} {way} {scope} {count} {seed}")  # noqa: S311 - repeatable
    seconds = chance.choice([0.001, 20, 90])
    fleet = Fleet(seed, count, seconds, origin_rate=inf, sharded=chance.random() < 0.5)
    fleet.peer_sync = peer_sync
    fleet.token_seconds = chance.choice(
        [0, 120]
    )  # in the worst case, all reviews have just expired
    if chance.random() < 0.4:
        for node in fleet.nodes[: chance.choice([1, count - 1])]:
            fleet.make_ready(node)
    begins_at = chance.choice([0, chance.uniform(0, seconds)])
    fault = Fault(
        way,
        begins_at,
        begins_at + TABLE[link, way].lasts_seconds,
        crawl_rate=chance.choice([17e3, 1e6, 2e6]),
        flap_seconds=chance.uniform(5, 20),
    )
    scopes = {Scope.FIRST: fleet.nodes[:1], Scope.HALF: chance.sample(fleet.nodes, count // 2)}
    for node in scopes.get(scope, fleet.nodes):
        node.faults[link] = fault
    fleet.run(fleet.nodes)
    return fleet, f"seed {seed}, {len(fleet.sizes)} files in {seconds} s, {fault}"


def _never_served(fault):
    return fault and fault.begins_at == 0 and fault.way not in {Way.FLAPPING, Way.CRAWLING}


@pytest.mark.parametrize("count", SEEDS_BY_SIZE, ids="{}-nodes".format)
@pytest.mark.parametrize("scope", Scope)
@pytest.mark.parametrize(("link", "way"), TABLE)
def test_a_fault_keeps_delay_and_origin_traffic_within_limits(link, way, scope, count):
    outcome = TABLE[link, way]
    for seed in range(SEEDS_BY_SIZE[count]):
        fleet, story = history(link, way, scope, count, seed, peer_sync=True)
        alone, _ = history(link, way, scope, count, seed, peer_sync=False)
        delays = [
            node.done_at - twin.done_at
            for node, twin in zip(fleet.nodes, alone.nodes, strict=True)
            if twin.origin_sent and (outcome.affected_on_time or not node.faults)
        ]
        # A healthy chain also takes one tick for each of its nodes, if one can form at all.
        chain_seconds = TICK * sum(bool(twin.origin_sent) for twin in alone.nodes)
        if link is Link.PEER and all(_never_served(node.faults.get(link)) for node in fleet.nodes):
            chain_seconds = 0
        delay = max(delays, default=0) - chain_seconds
        assert delay <= PROMISED_SECONDS, f"a node is {delay:.0f} s late: {story}"
        # Of a tiny model, any moment at the origin is a whole copy.
        if scope in outcome.one_copy and fleet.size > LINK:
            counted = [node for node in fleet.nodes if scope is Scope.ALL or not node.faults]
            copies = sum(node.origin_sent for node in counted) / fleet.size
            assert copies <= outcome.most_copies(count), (
                f"the hub has sent {copies:.2f} copies: {story}"
            )


@pytest.mark.parametrize("count", SEEDS_BY_SIZE, ids="{}-nodes".format)
@pytest.mark.parametrize("limit", ["in all", "for each node"])
def test_a_slow_origin_sends_one_copy(count, limit):
    fleet = Fleet(1, count, 1, origin_rate=2e6 if limit == "in all" else inf)
    for node in fleet.nodes:
        node.from_origin = 2e6
    fleet.run(fleet.nodes)
    assert fleet.copies <= 1.05


@pytest.mark.parametrize("way", [Way.LARGE_LOST, Way.CRAWLING, Way.FLAPPING])
@pytest.mark.parametrize("ready", [0, 5])
def test_retrying_broken_peers_delays_a_long_download_no_more_than_promised(way, ready):
    fleet = Fleet(1, 8, 2000, origin_rate=inf)
    for node in fleet.nodes:
        node.faults[Link.PEER] = Fault(way)
    for node in fleet.nodes[:ready]:
        fleet.make_ready(node)
    assert fleet.run(fleet.nodes) <= 2000 + 0.75 + PROMISED_SECONDS


@pytest.mark.parametrize("ready", [0, 5])
def test_an_origin_that_was_as_slow_as_the_peers_is_tried_again(ready):
    """If the origin and the peers are both slow and only the origin recovers, nodes return to it.

    From then on they need at most `PROMISED_SECONDS` more than the 20 s of a direct download.
    """
    fleet = Fleet(1, 8, 2, origin_rate=inf)
    for node in fleet.nodes:
        node.from_origin = LINK / 10
        node.faults[Link.PEER] = Fault(Way.CRAWLING, crawl_rate=2e6)
        node.faults[Link.HUB] = Fault(Way.CRAWLING, ends_at=30, crawl_rate=2e6)
    for node in fleet.nodes[:ready]:
        fleet.make_ready(node)
    assert fleet.run(fleet.nodes) <= 30 + 20 + PROMISED_SECONDS


@pytest.mark.parametrize("count", [2, 4])
def test_a_root_is_replaced_if_a_slow_origin_recovers_for_all_but_it(count):
    """Once the origin is fast for them, nodes stop waiting for a first node whose link stays slow.

    From then on they need at most `PROMISED_SECONDS` more than the 60 s of a direct download.
    """
    fleet = Fleet(1, count, 6, origin_rate=inf)
    for node in fleet.nodes:
        node.from_origin = LINK / 10
        ends_at = 60 if node.place else inf
        node.faults[Link.HUB] = Fault(Way.CRAWLING, ends_at=ends_at, crawl_rate=1e6)
    assert fleet.run(fleet.nodes[1:]) <= 60 + 60 + PROMISED_SECONDS


@pytest.mark.parametrize("way", [Way.CRAWLING, Way.LARGE_LOST])
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize(("count", "place", "seconds"), [(4, 1, 600), (4, 2, 200), (8, 4, 200)])
def test_a_broken_node_in_mid_chain_causes_little_delay(way, sharded, count, place, seconds):
    """One bad link in a chain of peers delays the fleet by no more than about `PROMISED_SECONDS`.

    That holds even if the next node still makes progress, on files that it gets from the origin.
    """
    fleet = Fleet(1, count, seconds, origin_rate=inf, sharded=sharded)
    fleet.nodes[place].faults[Link.PEER] = Fault(way, 20, crawl_rate=2e6)
    assert fleet.run(fleet.nodes) <= seconds + 0.75 + count * TICK + PROMISED_SECONDS


@pytest.mark.parametrize("count", [pytest.param(200, id="200-nodes")])
def test_a_long_chain_does_not_hide_a_broken_helper_for_longer(count):
    size, rate = 400e9, 3e9
    fleet = Fleet(1, count, size / LINK, origin_rate=inf, sharded=True)
    fleet.tick = HOP_SECONDS
    for node in fleet.nodes:
        node.from_origin = node.up = node.down = rate
    fleet.nodes[-2].faults[Link.PEER] = Fault(Way.CRAWLING, 25, crawl_rate=2e6)
    assert fleet.run(fleet.nodes) <= size / rate + count * HOP_SECONDS + PROMISED_SECONDS


def test_many_bad_links_to_the_origin_do_not_delay_the_nodes_behind_them():
    """The last 10 of 90 nodes finish on time although the first 80 have very slow origin links."""
    fleet = Fleet(1, 90, 45, origin_rate=inf)
    for node in fleet.nodes[:80]:
        node.faults[Link.HUB] = Fault(Way.CRAWLING, 10, crawl_rate=1e6)
    assert fleet.run(fleet.nodes[80:]) <= 45 + 90 * TICK + PROMISED_SECONDS


def test_a_fleet_returns_to_its_peers_when_they_recover():
    """After 30 s of broken peer links the fleet finishes on time, with about one origin copy.

    The nodes share one link to the origin, so staying there would take eight times as long.
    """
    fleet = Fleet(1, 8, 700)
    for node in fleet.nodes:
        node.faults[Link.PEER] = Fault(Way.LARGE_LOST, 20, 50)
    assert fleet.run(fleet.nodes) <= 800
    assert fleet.copies <= 1.1


def test_short_pauses_of_a_root_do_not_send_its_whole_chain_to_the_origin():
    fleet = Fleet(1, 16, 200, origin_rate=inf)
    for begins_at in range(20, 140, 20):
        fleet.run_until(begins_at)
        fleet.nodes[0].faults[Link.HUB] = Fault(Way.DROPPED, begins_at, begins_at + 5)
    fleet.run(fleet.nodes)
    assert fleet.copies <= 1.2
