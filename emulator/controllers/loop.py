"""Runs all controllers on one thread, so that they need no locks and act in a fixed order."""

import logging
import threading
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Protocol

from emulator.clock import wait_until
from emulator.errors import ApiError
from emulator.objects import Change
from emulator.state import State

RETRY_SECONDS = 5.0
_MAX_PENDING = 1024  # irrelevant changes that may queue up before the thread is woken


class Controller(Protocol):
    """The interface of a controller that the loop runs."""

    @property
    def work(self) -> WorkQueue:
        """Return the controller's work queue."""

    def on_change(self, change: Change) -> None:
        """Enqueue the keys that a change affects; called for every change, in order."""

    def reconcile(self, key: str) -> None:
        """Reconcile one key. An ApiError schedules a retry."""


class Loop:
    """The thread that runs the controllers, from `start` to `close`."""

    def __init__(self, state: State, controllers: Sequence[Controller]) -> None:
        self._state = state
        self._controllers = controllers
        self._wake = threading.Condition()
        self._changes: deque[Change] = deque()
        self._due = False  # whether a relevant change is pending
        self._busy = False
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="emulator-controllers", daemon=True)
        state.store.observers.append(self._enqueue)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop the controllers' thread after its current batch of changes, and wait for it."""
        with self._wake:
            self._closed = True
            self._wake.notify_all()
        if self._thread.is_alive():
            self._thread.join()

    def idle(self) -> bool:
        """Return whether all relevant changes have been reconciled."""
        with self._wake:
            return not self._due and not self._busy

    def settle(self) -> None:
        """Wait until all changes, including the controllers' own, have been reconciled."""
        with self._wake:
            wait_until(
                self._state.clock, self._wake, lambda: self._closed or not (self._due or self._busy)
            )

    def _enqueue(self, change: Change) -> None:
        with self._wake:
            self._changes.append(change)
            if not self._due and (_is_relevant(change) or len(self._changes) > _MAX_PENDING):
                self._due = True
                self._wake.notify_all()

    def _run(self) -> None:
        while True:
            with self._wake:
                self._await_work()
                if self._closed:
                    return
                batch = list(self._changes)
                self._changes.clear()
                self._due = False
                self._busy = True
            for controller in self._controllers:
                for change in batch:
                    controller.on_change(change)
            for controller in self._controllers:
                controller.work.drain(controller.reconcile)
            with self._wake:
                self._busy = False
                self._wake.notify_all()

    def _await_work(self) -> None:
        """Wait for a relevant change, or until failed keys are due for a retry."""
        failed = [one.work for one in self._controllers if one.work.failed]
        seconds = RETRY_SECONDS if failed else None
        wait_until(self._state.clock, self._wake, lambda: self._due or self._closed, seconds)
        for work in failed:
            work.retry_failed()


def _is_relevant(change: Change) -> bool:
    """Return whether a change involves a deletion or an owner reference."""
    metadata = change.object["metadata"]
    return (
        change.type == "DELETED" or "deletionTimestamp" in metadata or "ownerReferences" in metadata
    )


_LOG = logging.getLogger(__name__)
_MAX_CONFLICTS = 5  # immediate retries before a key backs off


class WorkQueue:
    """A controller's queue of keys to reconcile, without duplicates. Not thread-safe."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._keys: dict[str, None] = {}
        self._failed: dict[str, None] = {}

    def add(self, *keys: str) -> None:
        self._keys.update(dict.fromkeys(keys))

    def drain(self, reconcile: Callable[[str], None]) -> None:
        """Reconcile until the queue is empty; keep failed keys for a retry."""
        conflicts: Counter[str] = Counter()
        while self._keys:
            key = next(iter(self._keys))
            del self._keys[key]
            try:
                reconcile(key)
            except ApiError as error:
                conflicts[key] += 1
                if error.code in (404, 409) and conflicts[key] < _MAX_CONFLICTS:
                    self._keys[key] = None  # lost a race: retry at once
                    continue
                _LOG.info("controller=%s key=%s refused=%s", self._name, key, error.message)
                self._failed[key] = None

    @property
    def failed(self) -> bool:
        """Return whether a key has failed, for example on an unreachable webhook."""
        return bool(self._failed)

    def retry_failed(self) -> None:
        """Enqueue the failed keys again."""
        self._keys.update(self._failed)
        self._failed.clear()
