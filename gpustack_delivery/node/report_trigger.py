"""A rate-limited trigger for reconciling the node's NodeModelStore."""

import threading
from math import inf
from typing import Final

from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import wait_until

# A burst of ten, then five per second: client-go's default rate limit.
INTERVAL_SECONDS: Final = 0.2
BURST: Final = 10


class ReportTrigger:
    """Wakes the thread that writes the NodeModelStore's status when that may be out of date."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._condition = threading.Condition()
        self._due = True
        self._stopping = False
        self._next_report = -inf

    def fire(self) -> None:
        """Request a reconcile of the node's NodeModelStore; non-blocking and thread-safe."""
        with self._condition:
            if not self._due:
                self._due = True
                self._condition.notify_all()

    def stop(self) -> None:
        """Make this and every later `wait` return False."""
        with self._condition:
            self._stopping = True
            self._condition.notify_all()

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for `fire`, then for the rate limit; return False after `stop`.

        Changes are coalesced, so that a hundred mounts do not cause a hundred reports.
        """
        deadline = self._clock.monotonic() + seconds
        with self._condition:
            wait_until(self._clock, self._condition, lambda: self._due or self._stopping, deadline)
            soonest = self._clock.monotonic() - BURST * INTERVAL_SECONDS
            self._next_report = max(self._next_report, soonest) + INTERVAL_SECONDS
            wait_until(self._clock, self._condition, lambda: self._stopping, self._next_report)
            self._due = False
            return not self._stopping
