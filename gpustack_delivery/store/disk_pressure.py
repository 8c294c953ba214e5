"""Detects that the cache's disk is too slow or too small, without running a benchmark.

`DiskPace` times the writes and syncs that downloads make anyway, to see whether the disk limited
their speed. `Churn` tracks how much garbage collection removes, to see whether the cache is too
small for the models in use.
"""

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from gpustack_delivery.ports import Clock

_LARGE_BYTES: Final = 256 << 20
_LONG_SECONDS: Final = 10.0
_IDLE_SHARE: Final = 0.1
_DAY_SECONDS: Final = 24 * 3600.0


class DiskPace:
    """Measures whether the disk is the bottleneck of downloads. Thread-safe.

    One measurement covers a period of overlapping downloads. If a write or sync was in progress for
    at least 90% of that period, the disk was the bottleneck, and the downloads' rate is the disk's
    rate. `_lock` guards the counters, and is not held during the timed call.

    Attributes:
        limiting_bytes_per_second: the disk's rate, or 0 if the disk was not the bottleneck.
    """

    def __init__(self, clock: Clock) -> None:
        self.limiting_bytes_per_second = 0
        self._clock = clock
        self._lock = threading.Lock()
        self._calls = 0
        self._bytes = 0
        self._first = 0.0
        self._last = 0.0
        self._idle_seconds = 0.0

    @contextmanager
    def busy(self, size_bytes: int = 0) -> Iterator[None]:
        """Time a write of `size_bytes`, or a sync if no size is given."""
        with self._lock:
            now = self._clock.monotonic()
            if not self._bytes:
                self._first = now
                self._idle_seconds = 0.0
            elif not self._calls:
                self._idle_seconds += now - self._last
            self._calls += 1
            self._bytes += size_bytes
        try:
            yield
        finally:
            with self._lock:
                self._calls -= 1
                self._last = self._clock.monotonic()

    def conclude(self) -> None:
        """Decide whether the disk limited the downloads that have just ended, and at what rate.

        Call this when no download runs, so that all bytes are synced.

        A measurement of less than 256 MiB is ignored, and the previous result stays. A larger one
        that took less than ten seconds never counts as limited by the disk.
        """
        with self._lock:
            size_bytes = self._bytes
            self._bytes = 0
            seconds = self._last - self._first
            if size_bytes < _LARGE_BYTES:
                return
            if seconds >= _LONG_SECONDS and self._idle_seconds <= seconds * _IDLE_SHARE:
                self.limiting_bytes_per_second = round(size_bytes / seconds)
            else:
                self.limiting_bytes_per_second = 0


class Churn:
    """Tracks how many bytes garbage collection has removed in the last day. Not thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._day_ago = 0
        self._totals: deque[tuple[float, int]] = deque()

    def excess(self, removed_bytes: int, disk_bytes: int) -> int:
        """Return the bytes removed in the last day if they exceed twice the disk's size, else 0.

        Args:
            removed_bytes: the running total of all bytes that this process has collected.
        """
        now = self._clock.monotonic()
        totals = self._totals
        last_total = self._day_ago
        if totals:
            _, last_total = totals[-1]
        if removed_bytes > last_total:
            totals.append((now, removed_bytes))
        while totals and totals[0][0] < now - _DAY_SECONDS:
            self._day_ago = totals.popleft()[1]
        recent = removed_bytes - self._day_ago
        return recent if recent > 2 * disk_bytes else 0
