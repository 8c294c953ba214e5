"""Finds a *straggler*: a request that is far slower than the other requests to the same source.

Its connection is then the likely cause, and a new one the cure. A source that is slow as a whole
must get no extra requests, so a request is compared with what the source does now, never with its
best. That is the median speed of the latest request of each stream, whether it runs or has ended.
If most connections are bad, the median is slow too, but a request that was sent later and has
finished sooner still shows what the source can do.

A request that has no byte yet is also compared with how long the others have waited for theirs.
Once its body has begun, that wait no longer counts against it.

Waits for this node's bandwidth limit, memory or disk must not look like a bad connection. They are
left out of the time of the request that is judged, and count in the time of the others.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from gpustack_delivery.decisions.chain.slow_sources import is_slow

MEASURE_SECONDS: Final = 1.0
"""How often the running requests are measured."""
FAR_SLOWER: Final = 8
WINDOW_SECONDS: Final = 5.0
WINDOW_LATENCIES: Final = 4
"""A request is judged by its last five seconds, or by four of the source's latencies if longer."""
_KEPT_MEASUREMENTS: Final = 300
_KEPT_REQUESTS: Final = 8


@dataclass(slots=True)
class Pace:
    """The recent progress of one running request.

    Args:
        speed: the bytes per second between the last two measurements.
        overtaken_by: the speed of a later request that ended while this one was far slower, or 0.
    """

    speed: float = 0.0
    overtaken_by: float = 0.0
    _last: tuple[int, float, float] = (0, 0.0, 0.0)
    _steps: deque[tuple[int, float]] = field(
        default_factory=lambda: deque(maxlen=_KEPT_MEASUREMENTS)
    )

    @property
    def has_begun(self) -> bool:
        """Return whether any byte had arrived at the last measurement."""
        return self._last[0] > 0

    def measure(self, read_bytes: int, seconds: float, excused_seconds: float) -> None:
        """Record the bytes and the time since the request was sent.

        `excused_seconds` is the part of that time spent waiting for this node's bandwidth limit,
        memory or disk.
        """
        bytes_before, seconds_before, excused_before = self._last
        gained = read_bytes - bytes_before
        elapsed = seconds - seconds_before
        if elapsed <= 0:
            return
        self._last = (read_bytes, seconds, excused_seconds)
        self.speed = gained / elapsed
        if gained and not bytes_before:
            self._steps.clear()
        # A late measurement means that the process did not run, so it could not read either.
        waited = min(elapsed, MEASURE_SECONDS) - max(excused_seconds - excused_before, 0.0)
        self._steps.appendleft((gained, max(waited, 0.0)))

    def overtaken(self, speed: float, read_bytes: int, seconds: float) -> None:
        """Remember the `speed` of a later request that has ended, if this one is far slower.

        `read_bytes` and `seconds` are this request's own totals.
        """
        if self._steps:
            own = self.speed
        else:
            own = read_bytes / seconds
        self.overtaken_by = speed if is_slow(own, speed, FAR_SLOWER) else 0.0

    def speed_over(self, window_seconds: float) -> float | None:
        """Return the connection's recent speed, or None if it has not been measured that long."""
        size_bytes = 0
        seconds = 0.0
        for gained, waited in self._steps:
            size_bytes += gained
            seconds += waited
            if seconds >= window_seconds:
                return size_bytes / seconds
        return None


@dataclass(frozen=True, slots=True)
class Ended:
    """A finished request's speed and latency, and how many others then ran at its source."""

    speed: float
    latency_seconds: float
    others: int


@dataclass(slots=True)
class Baseline:
    """The latest requests that have ended at one source, the newest first."""

    ended: deque[Ended] = field(default_factory=lambda: deque(maxlen=_KEPT_REQUESTS))

    @property
    def latency_seconds(self) -> float:
        """Return the usual wait for the first byte."""
        return median_low([one.latency_seconds for one in self.ended] or [0.0])

    def usual_speed(self, running: Sequence[float]) -> float:
        """Return the median speed of a source's other requests, or 0 if there are none.

        `running` has the speeds of the requests that are still open.

        Ended requests stand in for the streams that have become idle. A request that has always
        been alone is compared with the one before it.
        """
        others = max([1, *(one.others for one in self.ended)])
        idle = list(self.ended)[: max(others - len(running), 0)]
        return median_low([*running, *(one.speed for one in idle)] or [0.0])

    def window_seconds(self, renewals: int, waits: Sequence[float] = ()) -> float:
        """Return how long a request must be slow before it is sent again on a new connection.

        The time doubles with each of the file's `renewals`, the earlier such restarts. One file can
        be slow on every connection, for example while a mirror fetches it.

        Args:
            waits: for a request without a byte, the source's recent waits for a first byte. The
                longest counts, because a restarted request never shows how late its response was.
        """
        latency = max([self.latency_seconds, *waits])
        return max(WINDOW_SECONDS, WINDOW_LATENCIES * latency) * 2.0**renewals


def is_straggler(pace: Pace, usual_speed: float, window_seconds: float, missing_bytes: int) -> bool:
    """Return whether a request is far slower than the others, and a new one would end sooner.

    A new request is assumed to need a whole window to begin, which covers the source's latency.

    Args:
        missing_bytes: what the request has yet to receive.
    """
    speed = pace.speed_over(window_seconds)
    possible = max(usual_speed, pace.overtaken_by)
    if speed is None or not is_slow(speed, possible, FAR_SLOWER):
        return False
    anew_seconds = window_seconds + missing_bytes / possible
    return missing_bytes > speed * anew_seconds
