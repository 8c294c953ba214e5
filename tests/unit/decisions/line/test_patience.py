"""Tests how a node measures time lost to slow peers when bytes arrive unevenly."""

from __future__ import annotations

from gpustack_delivery.decisions.line.patience import Observation, Patience, observe

SIZE = 100_000_000


def test_lost_time_is_not_counted_twice_while_a_line_recovers():
    """The head has left its slow peer, but its first bytes from the hub arrive out of order."""
    patience = Patience()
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
        patience = observe(patience, seen)
        assert patience.detour is None
        assert patience.lost_seconds + (patience.stall.seconds if patience.stall else 0) <= now
