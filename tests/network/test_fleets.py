"""Uneven fleets, deaths and zones in the simulator."""

from dataclasses import replace
from statistics import fmean

import pytest

from tests.network.faults import Fault, Link, Way
from tests.network.fleets import LIMITS, LINK_RATE, TUNING_SEEDS, CloudFleet, outcome


@pytest.mark.parametrize("seed", TUNING_SEEDS)
@pytest.mark.parametrize("name", LIMITS)
def test_a_fleet_stays_within_its_limits(name, seed):
    kind, limits = LIMITS[name]
    found = outcome(kind.build(seed))
    assert all(value <= limit for value, limit in zip(found, limits, strict=True)), found


@pytest.mark.parametrize(("nodes", "place"), [(2, 0), (4, 0), (4, 1), (8, 0), (8, 1), (8, 6)])
@pytest.mark.parametrize("part", [0.1, 0.2, 0.3, 0.5])
@pytest.mark.parametrize(("gigabytes", "limit"), [(16, 1.25), (65, 1)])
def test_one_slow_link_does_not_hold_back_the_others(nodes, place, part, gigabytes, limit):
    """The other nodes finish within `limit` times what each would need from the origin alone."""
    fleet = CloudFleet(nodes, gigabytes).build(1)
    slow = fleet.nodes[place]
    slow.up = slow.down = part * LINK_RATE
    others = [node for node in fleet.nodes if node is not slow]
    fleet.run(others)
    # Two nodes need no chain, but still wait two seconds for it and six for a speed test.
    limit += 0.1 if nodes == 2 else 0
    for node in others:
        assert node.done_at - node.starts_at <= limit * fleet.size / node.from_origin


def test_a_dead_root_is_not_replaced_by_a_cycle():
    """If the node that downloads from the origin dies, the next one takes over within six seconds.

    It must not wait for later nodes that have bytes it lacks, because they are waiting for it.
    """
    fleet = CloudFleet(8, 140).build(1)
    fleet.nodes[0].dies_at = 20
    fleet.run_until(20 + 6)
    assert fleet.nodes[1].state.sources.origin


def test_a_new_root_does_not_wait_for_each_dead_node_in_turn():
    fleet = CloudFleet(16, 140).build(1)
    for place in (4, 7, 10):
        fleet.nodes[place].dies_at = 10
    fleet.nodes[0].dies_at = 20
    fleet.run_until(20 + 9)
    assert fleet.nodes[1].state.sources.origin


@pytest.mark.parametrize("place", [0, 1, 4, 7])
@pytest.mark.parametrize("seconds", [1.5, 4])
def test_a_node_that_only_pauses_is_not_taken_for_dead(place, seconds):
    fleet = CloudFleet(8, 65).build(1)
    fleet.nodes[place].faults[Link.PEER] = Fault(Way.ONE_DIRECTION, 12, 12 + seconds)
    found = outcome(fleet)
    assert not any(node.skipped or node.stall_budget.origin_speed for node in fleet.nodes)
    assert found.copies <= 1.1


@pytest.mark.parametrize(
    ("ready", "ready_zones", "gigabytes"),
    [
        (0, 0, 16),
        (0, 0, 65),
        (1, 0, 65),
        (4, 0, 65),
        (6, 0, 65),
        (12, 0, 16),
        (8, 1, 65),
        (16, 2, 65),
    ],
)
def test_a_model_crosses_into_each_zone_about_once(ready, ready_zones, gigabytes):
    kind = CloudFleet(24, gigabytes, zones=3, ready=ready, ready_zones=ready_zones)
    found = outcome(kind.build(1))
    without_zones = outcome(replace(kind, zones=0).build(1))
    assert found.crossed <= 3.5
    assert found.slowest <= 1.1 * without_zones.slowest


@pytest.mark.parametrize("seed", [5, 6, 7, 8])
@pytest.mark.parametrize(("ready", "ready_zones"), [(3, 0), (5, 0), (8, 1)])
def test_early_progress_causes_little_traffic_between_zones(ready, ready_zones, seed):
    """If some of 24 nodes in three zones have the model, at most 4.2 copies cross between zones.

    That holds although the nodes settle who reads from whom only 2 s into an 8 s download.
    """
    kind = CloudFleet(24, 16, zones=3, ready=ready, ready_zones=ready_zones)
    found = outcome(kind.build(seed))
    assert found.crossed <= 4.2
    assert found.slowest <= 0.55


@pytest.mark.parametrize(("nodes", "gigabytes", "ready"), [(8, 8, 1), (24, 16, 3)])
@pytest.mark.parametrize("seed", range(8))
def test_early_progress_forms_no_cycle_in_one_zone(nodes, gigabytes, ready, seed):
    fleet = CloudFleet(nodes, gigabytes, ready=ready).build(seed)
    assert outcome(fleet).slowest <= 0.55


def seconds_to_finish_resumed(fleet, places):
    """Give the downloading nodes at `places` nine tenths of the model, and run until they end."""
    downloading = [node for node in fleet.nodes if not node.done]
    resumed = [downloading[place] for place in places]
    for node in resumed:
        node.offsets = tuple(size * 9 // 10 for size in fleet.sizes)
        node.held = node.resumed_bytes = sum(node.offsets)
    return fleet.run(resumed)


@pytest.mark.parametrize("zones", [0, 3])
def test_a_resumed_download_does_not_wait_for_its_place_in_the_order(zones):
    fleet = CloudFleet(9, 65, zones=zones, ready=1).build(1)
    assert seconds_to_finish_resumed(fleet, [4]) <= 15


@pytest.mark.parametrize("zones", [0, 3])
def test_two_resumed_downloads_usually_finish_long_before_the_new_ones(zones):
    seconds = []
    for seed in range(12):
        fleet = CloudFleet(8, 65, zones=zones, ready=1).build(seed)
        seconds.append(seconds_to_finish_resumed(fleet, fleet.random.sample(range(7), 2)))
    assert fmean(seconds) <= 24  # the new downloads take 36 seconds


@pytest.mark.parametrize("odd_nodes", [1, 12, 23])
@pytest.mark.parametrize("seed", TUNING_SEEDS)
def test_nodes_that_use_no_zone_share_the_chain(odd_nodes, seed):
    kind = CloudFleet(24, 65, zones=3)
    fleet, before = kind.build(seed), kind.build(seed)
    before.zones.clear()
    for node in fleet.random.sample(fleet.nodes, odd_nodes):
        del fleet.zones[node.name]
    found, without_zones = outcome(fleet), outcome(before)
    assert found.slowest <= 1.1 * without_zones.slowest
    assert found.copies <= 1.05


def test_a_dead_root_is_not_replaced_by_a_cycle_through_late_nodes():
    """The origin sends about one copy, although nodes start late and its first reader dies.

    The next node must not wait for late nodes that rank before it but get their bytes through it.
    """
    fleet = CloudFleet(12, 100, start_seconds=30).build(6)
    fleet.run_until(40)
    [root] = [node for node in fleet.nodes if node.state.is_root]
    root.dies_at = 40
    assert outcome(fleet).copies <= 1.1


def test_a_root_does_not_give_up_sharing_because_its_first_helper_was_late():
    fleet = CloudFleet(32, 140, start_seconds=120).build(60)
    fleet.run_until(40)
    [root] = [node for node in fleet.nodes if node.state and node.state.is_root]
    assert root.state.sharing.helpers


@pytest.mark.parametrize("seed", [25, 26])
def test_a_slow_node_that_moves_down_the_chain_does_not_blame_dead_nodes(seed):
    """The origin sends at most 1.3 copies to a fleet with uneven links in which three nodes die.

    A slow node that chooses to switch peers must not take that as a reason to use the origin.
    """
    fleet = CloudFleet(32, 140, uneven=True, start_seconds=120, deaths=3).build(seed)
    assert outcome(fleet).copies <= 1.3


@pytest.mark.parametrize("seed", [46, 50])
def test_a_slow_node_far_ahead_of_late_ones_keeps_downloading(seed):
    fleet = CloudFleet(32, 140, uneven=True, start_seconds=120, deaths=3).build(seed)
    assert outcome(fleet).slowest <= 1.1


def test_late_nodes_do_not_queue_behind_a_slow_root_that_was_replaced():
    fleet = CloudFleet(5, 140).build(2)
    root = fleet.nodes[0]
    root.up = root.down = 0.29 * LINK_RATE
    for node in fleet.nodes[2:]:
        node.starts_at += 20
    assert outcome(fleet).median <= 0.5
