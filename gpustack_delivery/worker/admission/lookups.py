"""Concurrent API reads for admission reviews, with one deadline per review.

A webhook must respond before the API server's timeout, however slow its lookups are. They run on a
bounded number of threads, and waiting for one raises UnreachableError at the deadline. The lookup
itself continues until its own request times out.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, TypeAlias, TypeVar

from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.waiting import wait_until

MAX_CONCURRENCY: Final = 32
_OVERLOADED: Final = "too many concurrent Kubernetes API requests"
_TIMED_OUT: Final = "the Kubernetes API did not answer in time"

T = TypeVar("T")
PendingResult: TypeAlias = Callable[[], T]
"""Waits for a lookup and returns its result or raises its exception.

Raises UnreachableError at the group's deadline.
"""


class Lookups:
    """Runs the API reads of all admission reviews on a bounded number of threads; thread-safe.

    The condition `_changed` guards `_free` and `_change_count`. It is notified when a lookup ends
    and when `notify_change` is called.

    Args:
        kube: a client with a short timeout, so that threads are freed soon.
        at_once: the maximum number of concurrent lookups.
    """

    def __init__(self, kube: Kube, clock: Clock, at_once: int = MAX_CONCURRENCY) -> None:
        self._kube = kube
        self._clock = clock
        self._changed = threading.Condition()
        self._free = at_once
        self._change_count = 0

    def open(self, seconds: float) -> LookupGroup:
        """Return a group for one review's API reads, which share a deadline `seconds` from now."""
        return LookupGroup(self, self._clock.monotonic() + seconds)

    def submit(self, lookup: Callable[[Kube], T], deadline: float) -> PendingResult[T]:
        """Start a lookup on a new thread once a slot is free.

        Raises:
            UnreachableError: no thread was available before the deadline.
        """
        with self._changed:
            self._until(lambda: self._free > 0, deadline, _OVERLOADED)
            self._free -= 1
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(lookup(self._kube))
            except Exception as error:  # noqa: BLE001 - raised again in the waiting thread
                future.set_exception(error)
            self._release()

        def result() -> T:
            with self._changed:
                self._until(future.done, deadline, _TIMED_OUT)
            return future.result()

        try:
            threading.Thread(target=run, name="look-up", daemon=True).start()
        except RuntimeError:  # the system has no thread left
            self._release()
            raise UnreachableError(_OVERLOADED) from None
        return result

    @property
    def change_count(self) -> int:
        """How often `notify_change` was called."""
        return self._change_count

    def notify_change(self) -> None:
        """Wake the reviews that are in `wait_for_change`."""
        with self._changed:
            self._change_count += 1
            self._changed.notify_all()

    def wait_for_change(self, seconds: float, known: int, deadline: float, message: str) -> None:
        """Wait until `change_count` differs from `known`, for at most `seconds`.

        Raises:
            UnreachableError: the deadline came first.
        """
        wake_at = self._clock.monotonic() + seconds
        with self._changed:
            self._until(
                lambda: self._change_count != known or self._clock.monotonic() >= wake_at,
                min(wake_at, deadline),
                message,
            )

    def _release(self) -> None:
        with self._changed:
            self._free += 1
            self._changed.notify_all()

    def _until(self, ready: Callable[[], bool], deadline: float, message: str) -> None:
        if not wait_until(self._clock, self._changed, ready, deadline):
            raise UnreachableError(message)


class LookupGroup:
    """The concurrent API reads of one admission review, which share a deadline."""

    def __init__(self, lookups: Lookups, deadline: float) -> None:
        self._lookups = lookups
        self._deadline = deadline

    def submit(self, lookup: Callable[[Kube], T]) -> PendingResult[T]:
        """Start a lookup; call the returned function for its result."""
        return self._lookups.submit(lookup, self._deadline)

    @property
    def change_count(self) -> int:
        """The number of change notifications so far; pass it to `wait_for_change` as `known`."""
        return self._lookups.change_count

    def wait_for_change(self, seconds: float, known: int, message: str) -> None:
        """Wait until `Lookups.notify_change` reports a changed object, before repeating a read.

        Args:
            seconds: the longest wait.
            known: `change_count` before the last lookup.
            message: the error message if the deadline passes.

        Raises:
            UnreachableError: the deadline passed.
        """
        self._lookups.wait_for_change(seconds, known, self._deadline, message)
