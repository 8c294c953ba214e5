"""Finds the models that Pods wait for in vain, each by itself: one that flows hides no other.

A model gains only when the node holds more of it than ever before in this wait. An attempt that
fails, starts again and gets as far as the last one is no progress.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from gpustack_delivery.decisions.authorization import MountRequest
from gpustack_delivery.decisions.node.reporting import STALL_SECONDS
from gpustack_delivery.node.attempt import AttemptProgress
from gpustack_delivery.ports import Clock


class Stalls:
    """One thread calls `update`; any may read."""

    def __init__(self, waiting: Callable[[], Iterable[MountRequest]], clock: Clock) -> None:
        self._waiting = waiting
        self._clock = clock
        self._best: dict[str, tuple[int, float]] = {}  # the most bytes held, and since when

    def update(self, running: Iterable[AttemptProgress]) -> None:
        """Take a reading of the running downloads."""
        held = {progress.digest: progress.downloaded_bytes for progress in running}
        now, best = self._clock.monotonic(), {}
        for digest in {request.manifest_digest for request in self._waiting()}:
            before, amount = self._best.get(digest), held.get(digest, 0)
            best[digest] = before if before and amount <= before[0] else (amount, now)
        self._best = best

    def digests(self) -> frozenset[str]:
        """Return the stalled models."""
        limit = self._clock.monotonic() - STALL_SECONDS
        return frozenset(digest for digest, (_, since) in self._best.items() if since <= limit)

    def count_pods(self) -> int:
        """Return how many Pods wait for a stalled model."""
        stalled = self.digests()
        return len({one.pod_uid for one in self._waiting() if one.manifest_digest in stalled})
