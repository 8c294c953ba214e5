"""A work queue with threads and retries, like that of controller-runtime.

A key is never reconciled on two threads at once; one that is enqueued during its reconcile is
reconciled again afterwards. An exception is logged and retried with jittered exponential backoff. A
first NotFound or Conflict is retried without counting as a failure, since it usually means a stale
cache.

Namespaces take turns, so that one's many or slow objects do not hold up another's.

All waits use the injected clock.
"""

import heapq
import logging
import random
import re
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Protocol

from gpustack_delivery.decisions.delays import doubled
from gpustack_delivery.errors import (
    ConflictError,
    DeliveryError,
    HostError,
    KubeError,
    NotFoundError,
)
from gpustack_delivery.host.threads import start
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.ports import Clock
from gpustack_delivery.redaction import describe_defect

INITIAL_BACKOFF_SECONDS: Final = 1.0
MAX_BACKOFF_SECONDS: Final = 300.0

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
            server. When all `threads` are busy, only a namespace without a running reconcile gets a
            spare one.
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
        # The keys that are due, by namespace. Both levels are in the order of their turns.
        self._ready: dict[str, dict[Key, None]] = {}
        self._running: set[Key] = set()
        self._failures: dict[Key, int] = {}
        self._stopping = False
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

    def _new_thread(self, number: int) -> threading.Thread:
        return threading.Thread(target=self._work, name=f"{self._name}:{number}", daemon=True)

    def _schedule(self, key: Key, due: float) -> None:
        if due >= self._due.get(key, float("inf")):
            return
        self._due[key] = due
        heapq.heappush(self._heap, (due, key))
        self._changed.notify()

    def _work(self) -> None:
        while (key := self._take()) is not None:
            began = self._clock.monotonic()
            requeue, failed = self._try_reconcile(key)
            self._observer.reconciled(self._name, self._clock.monotonic() - began, failed=failed)
            with self._changed:
                self._running.discard(key)
                if requeue is not None:
                    self._schedule(key, self._clock.monotonic() + requeue)
                if key in self._due:
                    # `_collect_due` drops the heap entries of running keys, so push it again.
                    heapq.heappush(self._heap, (self._due[key], key))
                    self._changed.notify()

    def _take(self) -> Key | None:
        """Wait for a key that is due and that no other thread works on; None after `stop`."""
        with self._changed:
            while not self._stopping:
                wait = self._collect_due()
                key = self._next_ready()
                if key is not None:
                    del self._due[key]
                    self._running.add(key)
                    self._keep_a_thread_free()
                    if self._ready:
                        self._changed.notify()
                    return key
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
                self._ready.setdefault(key[0], {})[key] = None
            # An entry that was skipped is either superseded, or running, and then `_work` pushes it
            # again.
            heapq.heappop(self._heap)
        return None

    def _next_ready(self) -> Key | None:
        """Take a key of the namespace whose turn it is, and move that namespace to the back."""
        namespace = self._next_namespace()
        if namespace is None:
            return None
        keys = self._ready.pop(namespace)
        key = next(iter(keys))
        del keys[key]
        if keys:
            self._ready[namespace] = keys
        return key

    def _next_namespace(self) -> str | None:
        skipped: set[str] = set()
        if len(self._running) >= self._shared_threads:
            skipped = {namespace for namespace, _ in self._running}
        for namespace in self._ready:
            if namespace not in skipped:
                return namespace
        return None

    def _keep_a_thread_free(self) -> None:
        if len(self._running) == len(self._threads) < self._most_threads:
            with suppress(HostError):  # the next reconcile tries again
                thread = self._new_thread(len(self._threads))
                start(thread)
                self._threads.append(thread)

    def _try_reconcile(self, key: Key) -> tuple[float | None, bool]:
        """Reconcile one key; return the requeue delay and whether it failed."""
        try:
            requeue = self._reconcile(key)
        except DeliveryError as error:
            stale = isinstance(error, NotFoundError | ConflictError) and key not in self._failures
            level = logging.DEBUG if stale else logging.WARNING
            name = "/".join(key)
            _log.log(level, "%s %s failed: %s %s", self._name, name, error, error.detail)
            delay = self._next_backoff(key)
            if isinstance(error, KubeError):
                delay = max(delay, error.retry_after_seconds)
            return delay, not stale
        except Exception as error:  # noqa: BLE001 - one defect must not end a thread that serves others
            _log.error("%s %s failed: %s", self._name, "/".join(key), describe_defect(error))
            return self._next_backoff(key), True
        self._failures.pop(key, None)
        return requeue, False

    def _next_backoff(self, key: Key) -> float:
        failures = self._failures.get(key, 0) + 1
        self._failures[key] = failures
        longest = doubled(INITIAL_BACKOFF_SECONDS, failures, MAX_BACKOFF_SECONDS)
        return longest * random.uniform(0.5, 1.0)  # noqa: S311 - jitter, not cryptography
