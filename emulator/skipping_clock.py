"""A clock that runs like the system's, and can also skip ahead."""

import math
import ssl
import threading
from typing import Final

from emulator.clock import SystemClock
from emulator.contracts import Clock

_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which Python has no name."""


class SkippingClock(SystemClock):
    """A clock that runs in real time, and that `skip` can move ahead. Thread-safe."""

    def __init__(self) -> None:
        self._offset = 0.0
        self._lock = threading.Lock()
        self._waiters: list[tuple[float, threading.Condition]] = []

    @property
    def offset(self) -> float:
        """The seconds by which this clock is ahead of the system's."""
        return self._offset

    def now(self) -> float:
        return super().now() + self._offset

    def monotonic(self) -> float:
        return super().monotonic() + self._offset

    def wait(self, condition: threading.Condition, seconds: float | None) -> None:
        """Wait on a held condition until notified or `seconds` have passed; may return early."""
        if seconds is None:
            condition.wait()
            return
        with self._lock:
            waiter = (self.monotonic() + seconds, condition)
            self._waiters.append(waiter)
        try:
            super().wait(condition, seconds)
        finally:
            with self._lock:
                self._waiters.remove(waiter)

    def next_deadline(self) -> float:
        """Return the earliest time at which a wait ends; infinity if there is none."""
        with self._lock:
            return min((deadline for deadline, _ in self._waiters), default=math.inf)

    def skip(self, seconds: float) -> None:
        """Jump ahead and wake the threads that are due. Call `wake_all` after the last jump."""
        with self._lock:
            self._offset += seconds
        self._wake(self.monotonic())

    def wake_all(self) -> None:
        """Wake all waiting threads, so that they shorten their timeouts after a skip."""
        self._wake(math.inf)

    def _wake(self, up_to: float) -> None:
        with self._lock:
            due = {condition for deadline, condition in self._waiters if deadline <= up_to}
        for condition in due:
            with condition:
                condition.notify_all()


def for_clock(context: ssl.SSLContext, clock: Clock) -> ssl.SSLContext:
    """Make a client's context ignore the dates of certificates if the clock can skip.

    OpenSSL reads the system's clock, by which a certificate that a program has issued after a
    jump is not yet valid.
    """
    if isinstance(clock, SkippingClock):
        context.verify_flags |= _NO_CHECK_TIME
    return context
