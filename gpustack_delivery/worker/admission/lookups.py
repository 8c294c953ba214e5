"""Concurrent API reads for admission reviews, with one deadline per review.

A webhook must respond before the API server's timeout, however slow its lookups are. They run on a
bounded number of threads, and waiting for one raises UnreachableError at the deadline. The lookup
itself continues until its own request times out.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.waiting import wait_until

MAX_CONCURRENCY: Final = 32
_OVERLOADED: Final = "too many concurrent Kubernetes API requests"
_TIMED_OUT: Final = "the Kubernetes API did not answer in time"

type PendingResult[T] = Callable[[], T]
"""Waits for a lookup and returns its result or raises its exception.

Raises UnreachableError at the group's deadline.
"""


class Lookups:
    """What the API reads of all admission reviews share: a client, and a bounded number of threads.

    The condition `changed` guards `free` and `change_count`. It is notified when a lookup ends and
    when `notify_change` is called.

    Args:
        kube: a client with a short timeout, so that threads are freed soon.
        at_once: the maximum number of concurrent lookups.
    """

    def __init__(self, kube: Kube, clock: Clock, at_once: int = MAX_CONCURRENCY) -> None:
        self.kube = kube
        self.clock = clock
        self.changed = threading.Condition()
        self.free = at_once
        self.change_count = 0

    def open(self, seconds: float) -> LookupGroup:
        """Return a group for one review's API reads, which share a deadline `seconds` from now."""
        return LookupGroup(self, self.clock.monotonic() + seconds)

    def notify_change(self) -> None:
        """Wake the reviews that are in `wait_for_change`."""
        with self.changed:
            self.change_count += 1
            self.changed.notify_all()

    def release(self) -> None:
        """Free the slot of a lookup that has ended."""
        with self.changed:
            self.free += 1
            self.changed.notify_all()


class LookupGroup:
    """The concurrent API reads of one admission review, which share a deadline."""

    def __init__(self, shared: Lookups, deadline: float) -> None:
        self._shared = shared
        self._deadline = deadline

    def submit[T](self, lookup: Callable[[Kube], T]) -> PendingResult[T]:
        """Start a lookup on a new thread once a slot is free; call the result to wait for it.

        Raises:
            UnreachableError: no thread was available before the deadline.
        """
        shared = self._shared
        with shared.changed:
            self._until(lambda: shared.free > 0, self._deadline, _OVERLOADED)
            shared.free -= 1
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(lookup(shared.kube))
            except Exception as error:  # noqa: BLE001 - raised again in the waiting thread
                future.set_exception(error)
            shared.release()

        def result() -> T:
            with shared.changed:
                self._until(future.done, self._deadline, _TIMED_OUT)
            return future.result()

        try:
            threading.Thread(target=run, name="look-up", daemon=True).start()
        except RuntimeError:  # the system has no thread left
            shared.release()
            raise UnreachableError(_OVERLOADED) from None
        return result

    @property
    def change_count(self) -> int:
        """The number of change notifications so far; pass it to `wait_for_change` as `known`."""
        return self._shared.change_count

    def wait_for_change(self, seconds: float, known: int, message: str) -> None:
        """Wait until `change_count` differs from `known`, for at most `seconds`.

        Raises:
            UnreachableError: with this message, if the deadline came first.
        """
        clock = self._shared.clock
        wake_at = clock.monotonic() + seconds
        with self._shared.changed:
            self._until(
                lambda: self.change_count != known or clock.monotonic() >= wake_at,
                min(wake_at, self._deadline),
                message,
            )

    def _until(self, ready: Callable[[], bool], deadline: float, message: str) -> None:
        if not wait_until(self._shared.clock, self._shared.changed, ready, deadline):
            raise UnreachableError(message)
