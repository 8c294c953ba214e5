"""Stops an attempt from another thread.

A flag alone would not stop a thread that is blocked on a socket or a condition variable. Such a
thread therefore attaches a callback that wakes it, and `cancel` sets the flag and then runs the
callbacks.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.net.open_requests import OpenRequest, tracked_by
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import ClockEvent


class Cancellation:
    """One attempt's stop flag, which cannot be cleared again. Thread-safe.

    `_lock` guards the flag `requested` and the list of callbacks together, so a callback that is
    attached during a `cancel` is never missed. Callbacks run without the lock. They may run more
    than once, and just after their block has ended.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.requested = False
        self._attached: list[Callable[[], None]] = []

    def cancel(self) -> None:
        """Set the flag, and run the attached callbacks on the calling thread."""
        with self._lock:
            self.requested = True
            attached = list(self._attached)
        for stop in attached:
            stop()

    @contextmanager
    def attached(self, stop: Callable[[], None]) -> Iterator[None]:
        """Call `stop` on a cancellation during the block, or at once if the flag is already set."""
        with self._lock:
            self._attached.append(stop)
            requested = self.requested
        if requested:
            stop()
        try:
            yield
        finally:
            with self._lock:
                self._attached.remove(stop)

    def pause(self, clock: Clock, seconds: float) -> None:
        """Wait some seconds, or until the attempt is cancelled."""
        cancelled = ClockEvent(clock)
        with self.attached(cancelled.set):
            cancelled.wait(seconds)

    def sleep(self, clock: Clock, seconds: float) -> None:
        """Like `pause`, but raise `AttemptError` if the attempt is cancelled."""
        self.pause(clock, seconds)
        if self.requested:
            raise AttemptError(FailureReason.CANCELED)

    @contextmanager
    def aborts_requests(self) -> Iterator[None]:
        """Abort this thread's requests inside the block when the attempt is cancelled.

        This covers `Http.call` and `Http.fetch`. `Http.stream`, `Http.locate` and the Kubernetes
        client replace the thread's `OpenRequest` with their own, so their requests are not aborted.
        """
        open_request = OpenRequest()
        with self.attached(open_request.abort), tracked_by(open_request):
            yield
