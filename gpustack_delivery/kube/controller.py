"""A work queue with threads and retries, like that of controller-runtime.

A key is never reconciled on two threads at once; one that is enqueued during its reconcile is
reconciled again afterwards. An exception is logged and retried with jittered exponential backoff. A
first NotFound or Conflict is retried without counting as a failure, since it usually means a stale
cache. While the API server is busy, a reconcile repeats the request instead of starting over.

Namespaces take turns, so that one's many or slow objects do not hold up another's. Within one, the
objects that have changed take turns with those that have merely come due.

All waits use the injected clock.
"""

import heapq
import logging
import re
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from typing import Final, Protocol

from gpustack_delivery.errors import (
    ConflictError,
    DeliveryError,
    HostError,
    KubeError,
    NotFoundError,
)
from gpustack_delivery.host.threads import start
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.net.repeats import Patience, Setback, applying, pause_after
from gpustack_delivery.ports import Clock
from gpustack_delivery.redaction import describe_defect

MAX_BACKOFF_SECONDS: Final = 300.0

_SLOW_SECONDS: Final = 1.0

type _Lane = tuple[str, bool]
"""A namespace, and whether its keys were requeued by their own reconciles."""

type Reconcile = Callable[[Key], float | None]
"""Reconciles one object; returns the seconds until it is requeued, or None."""

_log = logging.getLogger(__name__)
_FAILURE_LINE: Final = re.compile(
    rf"^(\S+) .* {re.escape(__name__)} (\S+) /?(\S*) failed: (.*)$", re.MULTILINE
)


def read_failures(log: str) -> list[tuple[str, str, str, str]]:
    """Return the time, controller, key and error of each failure in a Pod's log, oldest first.

    Each line must begin with kubelet's timestamp. No field names a failing object, so `doctor`
    relies on these lines, and `Controller` must keep the wording that released workers use.
    """
    return sorted(_FAILURE_LINE.findall(log))


class Observer(Protocol):
    """Receives the metrics of reconciles."""

    def reconciled(self, controller: str, seconds: float, *, failed: bool) -> None:
        """Record a reconcile's duration and result."""


class Controller:
    """A queue of keys and the threads that reconcile them.

    Args:
        spare_threads: extra threads, started on demand, for reconciles that may wait for a tenant's
            server. A reconcile that has lasted a second leaves its place to another, until three
            quarters of all threads are busy. A lane without a running reconcile may use the rest.
            Reconciles count as large unless they call `mark_small`, and beyond `threads` large
            ones, each lane runs only one.
    """

    def __init__(
        self,
        name: str,
        reconcile: Reconcile,
        clock: Clock,
        observer: Observer,
        *,
        threads: int = 2,
        spare_threads: int = 0,
    ) -> None:
        self._name = name
        self._reconcile = reconcile
        self._clock = clock
        self._observer = observer
        self._changed = threading.Condition()
        self._due: dict[Key, float] = {}
        self._heap: list[tuple[float, Key]] = []
        # The keys that are due, by lane. Both levels are in the order of their turns.
        self._ready: dict[_Lane, dict[Key, None]] = {}
        self._requeued: set[Key] = set()
        self._running: dict[Key, tuple[_Lane, float]] = {}  # with the time at which it is slow
        self._large: dict[Key, _Lane] = {}  # of the running ones
        self._failures: dict[Key, int] = {}
        self._stopping = False
        self._patience = Patience(clock, earns=False, on_pause=self._hold_back)
        self._calm_at = -inf
        self._shared_threads = threads
        self._most_threads = threads + spare_threads
        self._threads = [self._new_thread(number) for number in range(threads)]

    def start(self, keys: Iterable[Key] = ()) -> None:
        """Enqueue the initial keys and start the threads."""
        self.enqueue_all(keys)
        for thread in self._threads.copy():
            thread.start()

    def stop(self) -> None:
        """Stop, and wait for running reconciles."""
        self._patience.end()
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

    def enqueue(self, key: Key, delay_seconds: float = 0.0) -> None:
        """Schedule a reconcile; if the key is queued already, the earlier time wins."""
        with self._changed:
            self._schedule(key, self._clock.monotonic() + delay_seconds)

    def enqueue_all(self, keys: Iterable[Key]) -> None:
        """Schedule an immediate reconcile of each key."""
        for key in keys:
            self.enqueue(key)

    def mark_small(self, key: Key) -> None:
        """Note that a running reconcile needs little memory, so that many like it may run."""
        with self._changed:
            del self._large[key]
            if self._ready:
                self._changed.notify()

    def _new_thread(self, number: int) -> threading.Thread:
        return threading.Thread(target=self._work, name=f"{self._name}:{number}", daemon=True)

    def _schedule(self, key: Key, due: float, *, requeued: bool = False) -> None:
        if due >= self._due.get(key, inf):
            return
        self._due[key] = due
        (self._requeued.add if requeued else self._requeued.discard)(key)
        heapq.heappush(self._heap, (due, key))
        self._changed.notify()

    def _work(self) -> None:
        while (key := self._take()) is not None:
            began = self._clock.monotonic()
            requeue, failed = self._try_reconcile(key)
            self._observer.reconciled(self._name, self._clock.monotonic() - began, failed=failed)
            with self._changed:
                del self._running[key]
                self._large.pop(key, None)
                if requeue is not None:
                    self._schedule(key, self._clock.monotonic() + requeue, requeued=True)
                if key in self._due:
                    # `_collect_due` drops the heap entries of running keys, so push it again.
                    heapq.heappush(self._heap, (self._due[key], key))
                    self._changed.notify()

    def _take(self) -> Key | None:
        """Wait for a key that is due and that no other thread works on; None after `stop`."""
        with self._changed:
            while not self._stopping:
                wait = self._collect_due()
                now = self._clock.monotonic()
                ends = (max(slow_at, self._calm_at) for _, slow_at in self._running.values())
                quick = [end - now for end in ends if end > now]
                lane = self._next_lane(len(quick))
                if lane is not None:
                    key = self._next_key(lane)
                    del self._due[key]
                    self._requeued.discard(key)
                    self._running[key] = lane, now + _SLOW_SECONDS
                    self._large[key] = lane
                    self._keep_a_thread_free()
                    if self._ready:
                        self._changed.notify()
                    return key
                if self._ready and quick:
                    wait = min(*quick, wait or inf)
                self._clock.wait(self._changed, wait)
            return None

    def _collect_due(self) -> float | None:
        """Move the keys that are due to `_ready`; return the seconds until the next one is due."""
        now = self._clock.monotonic()
        while self._heap:
            due, key = self._heap[0]
            if key not in self._running and self._due.get(key) == due:
                if due > now:
                    return due - now
                self._ready.setdefault((key[0], key in self._requeued), {})[key] = None
            # An entry that was skipped is either superseded, or running, and then `_work` pushes it
            # again.
            heapq.heappop(self._heap)
        return None

    def _next_key(self, lane: _Lane) -> Key:
        """Take a lane's first key, and move that lane to the back."""
        keys = self._ready.pop(lane)
        key = next(iter(keys))
        del keys[key]
        if keys:
            self._ready[lane] = keys
        return key

    def _next_lane(self, quick: int) -> _Lane | None:
        """Return the lane whose turn it is, while `quick` running reconciles are not yet slow."""
        most = max(self._shared_threads, self._most_threads * 3 // 4)
        skipped: set[_Lane] = set()
        if quick >= self._shared_threads or len(self._running) >= most:
            skipped = {lane for lane, _ in self._running.values()}
        elif len(self._large) >= self._shared_threads:
            skipped = set(self._large.values())
        return next((lane for lane in self._ready if lane not in skipped), None)

    def _hold_back(self, _setback: Setback, seconds: float) -> None:
        """Count no reconcile as slow while the API server is busy; more would only add load."""
        with self._changed:
            self._calm_at = max(self._calm_at, self._clock.monotonic() + seconds + _SLOW_SECONDS)

    def _keep_a_thread_free(self) -> None:
        if len(self._running) == len(self._threads) < self._most_threads:
            with suppress(HostError):  # the next reconcile tries again
                thread = self._new_thread(len(self._threads))
                start(thread)
                self._threads.append(thread)

    def _try_reconcile(self, key: Key) -> tuple[float | None, bool]:
        """Reconcile one key; return the requeue delay and whether it failed."""
        try:
            with applying(self._patience):
                requeue = self._reconcile(key)
        except DeliveryError as error:
            stale = isinstance(error, NotFoundError | ConflictError) and key not in self._failures
            level = logging.DEBUG if stale else logging.WARNING
            name = "/".join(key)
            _log.log(level, "%s %s failed: %s %s", self._name, name, error, error.detail)
            asked = error.retry_after_seconds if isinstance(error, KubeError) else 0.0
            return self._next_backoff(key, asked), not stale
        except Exception as error:  # noqa: BLE001 - one defect must not end a thread that serves others
            _log.error("%s %s failed: %s", self._name, "/".join(key), describe_defect(error))
            return self._next_backoff(key), True
        self._failures.pop(key, None)
        return requeue, False

    def _next_backoff(self, key: Key, asked: float = 0.0) -> float:
        failures = self._failures.get(key, 0) + 1
        self._failures[key] = failures
        return pause_after(failures, asked, MAX_BACKOFF_SECONDS)
