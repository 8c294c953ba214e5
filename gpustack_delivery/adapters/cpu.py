"""Detects that this process is limited by the machine's CPUs."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from gpustack_delivery.ports import Clock

INTERVAL_SECONDS: Final = 0.2  # the kernel reports idle time in hundredths of a second
COOLDOWN_SECONDS: Final = 3.0
_MAX_IDLE_SHARE: Final = 0.3
_MIN_OWN_SHARE: Final = 0.5


class CpuTimes(NamedTuple):
    """The machine's idle time and this process's CPU time, in seconds per CPU."""

    idle: float
    own: float


def cpu_times() -> CpuTimes:
    """Read the counters; without /proc they stay at zero."""
    try:
        idle = float(Path("/proc/uptime").read_bytes().split()[1])
    except (OSError, ValueError, IndexError):
        return CpuTimes(0.0, 0.0)
    cpus = os.cpu_count() or 1
    return CpuTimes(idle / cpus, time.process_time() / cpus)


class CpuMonitor:
    """Samples the counters on demand, at most once per interval; thread-safe."""

    def __init__(self, clock: Clock, read: Callable[[], CpuTimes] = cpu_times) -> None:
        self._clock = clock
        self._read = read
        self._lock = threading.Lock()
        self._times = read()
        self._sampled_at = self._cooldown_ends = clock.monotonic()
        self._saturated = False

    def saturated(self) -> bool:
        """Say whether the CPUs have little time to spare, and this process uses at least half.

        When saturation ends, a cooldown follows: the caller may have ended it by slowing down, and
        must not do that again at once.
        """
        with self._lock:
            now = self._clock.monotonic()
            seconds = now - self._sampled_at
            if seconds >= INTERVAL_SECONDS:
                before, self._times, self._sampled_at = self._times, self._read(), now
                idle, own = self._times.idle - before.idle, self._times.own - before.own
                busy = idle <= _MAX_IDLE_SHARE * seconds and own >= _MIN_OWN_SHARE * seconds
                if self._saturated and not busy:
                    self._cooldown_ends = now + COOLDOWN_SECONDS
                self._saturated = busy and now >= self._cooldown_ends
            return self._saturated
