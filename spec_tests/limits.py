"""Limits in real time, so that no program can stall a run."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from emulator.clock import ManualClock

_MOST_IDLE_TIMEOUTS: Final = 12
"""How often in a row the clock may give up waiting for idleness, after ten seconds each."""
_STOP_SECONDS: Final = 0.1
"""Extra real time for a test at each step of the clock, at most once per simulated second."""


@contextmanager
def limited(seconds: float) -> Iterator[None]:
    """Fail the test if the block takes more than `seconds` of real time, plus what `allow` adds.

    After a timeout the timer restarts, so that the cleanup is limited too.
    """

    def expire(*_: object) -> None:
        pytest.fail(f"the test did not end within {seconds:g} s of real time (--test-seconds)")

    before = signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, seconds, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def allow(seconds: float) -> None:
    """Extend the current time limit, for a wait that the test has asked for."""
    left, interval = signal.getitimer(signal.ITIMER_REAL)
    if left:
        signal.setitimer(signal.ITIMER_REAL, left + seconds, interval)


class ImpatientClock(ManualClock):
    """A manual clock that fails the test if the programs never become idle."""

    _idle_timeouts = 0
    _last_stop: float | None = None

    def wait_idle(self) -> bool:
        if self._last_stop is None or self.monotonic() >= self._last_stop + 1:
            self._last_stop = self.monotonic()
            allow(_STOP_SECONDS)
        idle = super().wait_idle()
        if idle:
            self._idle_timeouts = 0
        else:
            self._idle_timeouts += 1
        if self._idle_timeouts >= _MOST_IDLE_TIMEOUTS:
            seconds = _MOST_IDLE_TIMEOUTS * self._idle_timeout_seconds
            pytest.fail(
                f"never idle: a program has worked for {seconds:g} s of real time without a pause, "
                "so the clock cannot move; its log may show a loop"
            )
        return idle
