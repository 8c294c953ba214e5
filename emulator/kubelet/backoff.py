"""kubelet's exponential backoff."""

import math
from dataclasses import dataclass

FIRST_SECONDS = 0.5
LONGEST_SECONDS = 122.0


@dataclass(slots=True)
class Backoff:
    """The retry delay of a failing operation; a different operation resets it.

    It doubles from 0.5 s to 122 s. The retry happens at the next tick of kubelet's loop after that.
    """

    tick_seconds: float
    started: float
    _operation: str = ""
    _wait_seconds: float = 0.0
    _not_before: float = -math.inf

    def failed(self, operation: str, now: float) -> None:
        """Record that an operation has failed, and schedule its retry."""
        if operation == self._operation and self._wait_seconds:
            self._wait_seconds = min(2 * self._wait_seconds, LONGEST_SECONDS)
        else:
            self._wait_seconds = FIRST_SECONDS
        self._operation = operation
        due = now + self._wait_seconds
        ticks = math.floor((due - self.started) / self.tick_seconds + 1e-6) + 1
        self._not_before = self.started + ticks * self.tick_seconds

    def succeeded(self) -> None:
        self._operation = ""
        self._wait_seconds = 0.0
        self._not_before = -math.inf

    def seconds_left(self, operation: str, now: float) -> float:
        """Return the remaining backoff; 0 for an operation other than the failed one."""
        if operation == self._operation:
            return max(0.0, self._not_before - now)
        return 0.0
