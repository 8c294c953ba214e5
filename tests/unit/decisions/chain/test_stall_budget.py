"""Tests how a node measures time lost to slow peers when bytes arrive unevenly."""

from itertools import accumulate
from math import inf

import pytest

from gpustack_delivery.decisions.chain.stall_budget import Cause, Observation, StallBudget, observe

SIZE = 100_000_000


def test_lost_time_is_not_counted_twice_while_a_chain_recovers():
    """The time that a node counts as lost to slow peers never exceeds the time that has passed.

    Its source has switched from a slow peer to the origin, but passes on the first bytes seconds
    later.
    """
    budget = StallBudget()
    received = 0
    for now, speed in enumerate([20e3] * 14 + [12e6] * 5):
        received += int(speed)
        seen = Observation(
            now,
            began_at=0,
            received_bytes=received,
            missing_bytes=SIZE - received,
            has_source=True,
            source_stalled=now < 10,
            position=1,
            confirmed_at=now,
        )
        budget = observe(budget, seen)
        assert budget.fallback is None
        assert budget.lost_seconds + (budget.stall.seconds if budget.stall else 0) <= now


def _budgets(received_mb, offered_mb, peer_failed_at=None, size=3 * SIZE):
    """Yield a node's stall budget, given the MB that it and its source peer have at each second."""
    budget = StallBudget()
    for now, (received, offered) in enumerate(zip(received_mb, offered_mb, strict=True)):
        seen = Observation(
            now,
            began_at=0,
            received_bytes=received * 10**6,
            missing_bytes=size - received * 10**6,
            backlog_bytes=max(offered - received, 0) * 10**6,
            has_source=True,
            source_stalled=False,
            peer_failed_at=peer_failed_at,
            position=3,
            confirmed_at=now,
        )
        budget = observe(budget, seen)
        yield budget


def _causes(*history):
    return {budget.stall.cause for budget in _budgets(*history) if budget.stall}


def test_a_source_on_a_slow_network_may_serve_two_readers():
    assert _causes(range(0, 60, 6), range(0, 120, 12)) == set()


@pytest.mark.parametrize(("failed_at", "causes"), [(-10, {Cause.CROWDED}), (-40, set())])
def test_a_shared_uplink_is_blamed_only_on_a_recent_death(failed_at, causes):
    assert _causes(range(0, 120, 12), range(0, 240, 24), failed_at) == causes


def test_crowding_that_follows_a_death_is_still_counted_after_a_short_relief():
    received = accumulate([24] * 20 + [12] * 10 + [24] * 3 + [12] * 20)
    offered = accumulate([24] * 53)
    budgets = _budgets(received, offered, peer_failed_at=0, size=100 * SIZE)
    budget = next(budget for budget in budgets if budget.fallback)
    assert budget.fallback.cause is Cause.CROWDED
    assert budget.fallback.began_at > 33


def test_a_source_that_passes_on_a_quarter_is_blamed():
    assert _causes(range(0, 30, 3), range(0, 120, 12)) == {Cause.SOURCE}


def test_a_new_source_is_not_blamed_for_what_the_previous_one_offered():
    received = [0, 12, 24, 36, 36, 36, 36, 48]
    offered = [24, 36, 48, 60, 12, 24, 36, 48]
    assert _causes(received, offered) == set()


def test_a_source_that_keeps_passing_on_half_is_blamed_in_the_end():
    assert _causes(range(0, 90, 6), range(0, 180, 12)) == {Cause.SOURCE}


def _fallback_after_a_slow_chain(*, stops_at, reported_at, origin_fails_at=inf):
    """Return the second at which a node leaves a slow, then silent peer for the origin, or None."""
    budget = StallBudget()
    for now in range(40):
        received = min(now, stops_at) * 5 * 10**6
        seen = Observation(
            now,
            began_at=0,
            received_bytes=received,
            missing_bytes=1000 * SIZE - received,
            has_source=True,
            source_stalled=now >= reported_at,
            position=5,
            confirmed_at=min(now, origin_fails_at),
        )
        budget = observe(budget, seen)
        if budget.fallback:
            return now
    return None


@pytest.mark.parametrize("reported_at", range(7, 14))
def test_an_outage_of_a_slow_origin_needs_a_confirmation_of_its_own(reported_at):
    """A node does not leave its stalled peer for an origin that last answered before the stall.

    Far down a chain of peers, the report of the origin's outage arrives before the bytes stop.
    """
    assert (
        _fallback_after_a_slow_chain(stops_at=8, reported_at=reported_at, origin_fails_at=4) is None
    )


def test_the_time_in_a_slow_chain_counts_if_the_chain_then_stops():
    assert _fallback_after_a_slow_chain(stops_at=12, reported_at=15) == 15
