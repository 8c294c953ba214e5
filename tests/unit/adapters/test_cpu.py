"""When a process counts as limited by the CPUs."""

from __future__ import annotations

import time

import pytest

from gpustack_delivery.adapters.cpu import COOLDOWN_SECONDS, CpuMonitor, CpuTimes, cpu_times
from tests.unit.fakes import ManualClock


class Machine:
    """A monitor whose counters and clock the test moves."""

    def __init__(self) -> None:
        self._clock, self._times = ManualClock(), CpuTimes(100.0, 10.0)
        self._monitor = CpuMonitor(self._clock, lambda: self._times)

    def saturated_after(self, seconds: float, *, idle: float, own: float) -> bool:
        self._clock.advance(seconds)
        self._times = CpuTimes(self._times.idle + idle * seconds, self._times.own + own * seconds)
        return self._monitor.saturated()


@pytest.mark.parametrize(
    ("idle", "own", "saturated"),
    [(0.1, 0.7, True), (0.45, 0.55, False), (0.0, 0.2, False), (0.0, 0.0, False)],
    ids=["downloading", "time to spare", "busy with other Pods", "no counters"],
)
def test_saturation(idle: float, own: float, *, saturated: bool) -> None:
    assert Machine().saturated_after(1, idle=idle, own=own) is saturated


def test_a_moment_is_too_short_to_judge() -> None:
    assert not Machine().saturated_after(0.01, idle=0, own=1)


def test_a_cooldown_follows_saturation() -> None:
    machine = Machine()
    assert machine.saturated_after(1, idle=0, own=1)
    assert not machine.saturated_after(1, idle=0.6, own=0.4)
    assert not machine.saturated_after(1, idle=0, own=1)
    assert machine.saturated_after(COOLDOWN_SECONDS, idle=0, own=1)


def test_the_counters_are_per_cpu() -> None:
    """The kernel adds up the idle time of all CPUs."""
    times = cpu_times()
    assert 0 < times.own <= time.process_time()
    assert 0 < times.idle <= time.clock_gettime(time.CLOCK_BOOTTIME)
