"""An overall timeout for source operations, and their cancellation.

Each request has its own timeout, but a listing makes one request per page or folder. Without an
overall limit, a slow source would block a worker thread or leave a Pod waiting without a reason.
The worker also cancels all operations when it loses its lease, and those in flight when the source
Settings change.

Some operations make one request per selected file, which takes long for hundreds of shards on a
slow server. While such requests keep being answered, the limit is extended by `SOURCE_CALL_SECONDS`
at a time, up to `LONGEST_CALL_SECONDS`.
"""

import errno
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import Final, override

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import SourceError
from gpustack_delivery.host.threads import in_parallel, start
from gpustack_delivery.net.open_requests import OpenRequest, current_request, tracked_by
from gpustack_delivery.net.repeats import Patience, applying, current_patience
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import wait_until

_REQUESTS_AT_ONCE: Final = 8
SOURCE_CALL_SECONDS: Final = 300.0
LONGEST_CALL_SECONDS: Final = 1800.0
_LONGEST_PAUSES_SECONDS: Final = 7200.0


class SourceCall(OpenRequest):
    """One source operation, such as a listing, whose requests share a time limit.

    `interrupted` is set if `SourceTimeouts.interrupt` aborted it, rather than the time limit.
    So it is once the bodies of its responses have used up `spare_bytes`.
    """

    interrupted = False
    answered_files = 0
    granted_seconds = SOURCE_CALL_SECONDS
    paused_seconds = 0.0
    spare_bytes = inf

    @override
    def received(self, size_bytes: int) -> None:
        with self._lock:
            self.spare_bytes -= size_bytes
        if self.spare_bytes < 0:
            self.interrupted = True
            self.abort()
            raise OSError(errno.ECANCELED, "the operation reads more than it may")

    def excuse(self, seconds: float) -> None:
        """Leave a pause that the source asks for out of the time limit, up to two hours in all."""
        self.paused_seconds = min(self.paused_seconds + seconds, _LONGEST_PAUSES_SECONDS)

    @property
    def too_long(self) -> str:
        """Return the error message for an operation that has timed out."""
        return f"the hub did not answer in full within {self.granted_seconds / 60:.0f} minutes"


class SourceTimeouts:
    """Aborts source operations on timeout, on `interrupt` or on `end`; thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._changed = threading.Condition()
        self._open_requests: set[SourceCall] = set()
        self.aborted = False
        """Whether `end` has aborted all current and future operations."""

    @contextmanager
    def source_call(self, patience: Patience | None = None) -> Iterator[SourceCall]:
        """Track this thread's requests as one operation, and abort them when its time is up.

        By default only an operation that has something to lose repeats a request. The contract says
        that a source's outage is reported, and when the whole operation is tried again.

        Raises:
            HostError: the timer thread cannot be started.
        """
        open_request = SourceCall()
        patience = patience or Patience(self._clock, repeats=0)
        began = self._clock.monotonic()
        watcher = threading.Thread(
            target=self._watch, args=(open_request, began), name="hub-timeout", daemon=True
        )
        with self._changed:
            self._open_requests.add(open_request)
        try:
            with tracked_by(open_request), open_request.waking(patience.end), applying(patience):
                start(watcher)
                yield open_request
        finally:
            with self._changed:
                self._open_requests.remove(open_request)
                self._changed.notify_all()
            if watcher.ident is not None:
                watcher.join()

    def interrupt(self) -> None:
        """Abort the current operations, but no later ones."""
        with self._changed:
            for call in self._open_requests:
                call.interrupted = True
                call.abort()

    def end(self) -> None:
        """Abort all current and future operations."""
        with self._changed:
            self.aborted = True
            self._changed.notify_all()

    def _watch(self, open_request: SourceCall, began: float) -> None:
        def ended() -> bool:
            return self.aborted or open_request not in self._open_requests

        with self._changed:
            answered = 0
            while True:
                paused = open_request.paused_seconds
                deadline = began + open_request.granted_seconds + paused
                wait_until(self._clock, self._changed, ended, deadline)
                if open_request.paused_seconds > paused:
                    continue
                stuck = answered == open_request.answered_files
                if ended() or stuck or open_request.granted_seconds >= LONGEST_CALL_SECONDS:
                    break
                answered = open_request.answered_files
                open_request.granted_seconds += SOURCE_CALL_SECONDS
            if open_request in self._open_requests:
                open_request.abort()


def for_each(request: Callable[[ManifestEntry], None], files: Sequence[ManifestEntry]) -> None:
    """Make a request for each file, several at once; the first failure stops the rest."""
    operation = current_request()
    patience = current_patience()
    counting = threading.Lock()

    def tracked(entry: ManifestEntry) -> None:
        with tracked_by(operation), applying(patience):
            try:
                request(entry)
            except SourceError as error:
                error.path = entry.path
                raise
        if isinstance(operation, SourceCall):
            with counting:
                operation.answered_files += 1

    in_parallel(tracked, files, threads=_REQUESTS_AT_ONCE)
