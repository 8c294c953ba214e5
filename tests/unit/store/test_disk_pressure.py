"""Detecting a disk that limits the download speed, or is so small that it keeps evicting models."""

import pytest

from emulator.clock import ManualClock
from gpustack_delivery.store.disk_pressure import Churn, DiskPace

MIB = 1 << 20


@pytest.mark.parametrize(("pause", "rate"), [(0, 20 * MIB), (1, 0)])
def test_only_a_disk_that_is_always_busy_counts_as_the_bottleneck(pause, rate) -> None:
    clock = ManualClock()
    pace = DiskPace(clock)
    for pieces in (30, 1):
        for _ in range(pieces):
            clock.advance(pause)
            with pace.busy(20 * MIB), pace.busy():
                clock.advance(1)
        pace.conclude()
        assert pace.limiting_bytes_per_second == rate


def test_removals_of_twice_the_disks_size_are_reported_for_one_day() -> None:
    clock = ManualClock()
    churn = Churn(clock)
    seen = []
    for removed in (150, 250, 250, 250):
        seen.append(churn.excess(removed, 100))
        clock.advance(10 * 3600)
    assert seen == [0, 250, 250, 0]
