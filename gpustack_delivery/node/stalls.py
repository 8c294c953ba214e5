"""Finds the Pods that are stuck, because their mount calls fail or their download is stalled.

Each digest is judged separately, so a download that progresses does not hide a stalled one. A
download counts as progressing only when the node holds more of it than at any earlier time since
Pods began to wait. An attempt that fails, restarts and gets no further is therefore stalled.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from gpustack_delivery.decisions.authorization import MountRequest
from gpustack_delivery.decisions.node.reporting import STALL_SECONDS
from gpustack_delivery.errors import PendingError
from gpustack_delivery.node.attempt_state import AttemptProgress
from gpustack_delivery.ports import Clock

_REPEATED_WITHIN_SECONDS: Final = 200.0
"""kubelet repeats a failed mount call within this time, unless the Pod has been deleted.

kubelet does not unpublish a volume that was refused, so only this timeout reveals the deletion.
"""


class Stalls:
    """Detects stalled downloads that Pods wait for. One thread calls `update`; any may read."""

    def __init__(self, waiting: Callable[[], Iterable[MountRequest]], clock: Clock) -> None:
        self._waiting = waiting
        self._clock = clock
        self._best: dict[str, tuple[int, float]] = {}  # the most bytes held, and since when

    def update(self, running: Iterable[AttemptProgress]) -> None:
        """Note which of the downloads that Pods wait for have gained bytes."""
        held = {progress.digest: progress.downloaded_bytes for progress in running}
        now = self._clock.monotonic()
        best = {}
        for digest in {request.manifest_digest for request in self._waiting()}:
            held_bytes = held.get(digest, 0)
            most_bytes, since = self._best.get(digest, (held_bytes, now))
            if held_bytes > most_bytes:
                best[digest] = (held_bytes, now)
            else:
                best[digest] = (most_bytes, since)
        self._best = best

    def digests(self) -> frozenset[str]:
        """Return the digests that have made no progress for `STALL_SECONDS`."""
        limit = self._clock.monotonic() - STALL_SECONDS
        return frozenset(digest for digest, (_, since) in self._best.items() if since <= limit)

    def pods(self, only: Callable[[str], bool] = lambda _digest: True) -> set[str]:
        """Return the UIDs of the Pods that wait for a stalled model whose digest passes `only`."""
        stalled = set(filter(only, self.digests()))
        return {one.pod_uid for one in self._waiting() if one.manifest_digest in stalled}


class Refusals:
    """Tracks the volumes whose last mount call raised anything but `PendingError`. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._failed_at: dict[tuple[str, str], float] = {}  # by Pod and target, oldest first

    @contextmanager
    def watching(self, request: MountRequest) -> Iterator[None]:
        """Record the volume as failed on any error but `PendingError`, and otherwise clear it."""
        failed = False
        key = (request.pod_uid, request.resolved_target)
        try:
            yield
        except Exception as error:
            failed = not isinstance(error, PendingError)
            raise
        finally:
            with self._lock:
                self._expire()
                self._failed_at.pop(key, None)
                if failed:
                    self._failed_at[key] = self._clock.monotonic()

    def pods(self) -> set[str]:
        """Return the UIDs of the Pods with a volume whose last mount call failed."""
        with self._lock:
            self._expire()
            return {uid for uid, _ in self._failed_at}

    def _expire(self) -> None:
        limit = self._clock.monotonic() - _REPEATED_WITHIN_SECONDS
        while self._failed_at:
            oldest = next(iter(self._failed_at))
            if self._failed_at[oldest] >= limit:
                return
            del self._failed_at[oldest]
