"""Waiting with a timeout on the injected clock, and threads that wait for work."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from math import inf

from gpustack_delivery.ports import Clock


def wait_until(
    clock: Clock, condition: threading.Condition, ready: Callable[[], bool], deadline: float = inf
) -> bool:
    """Wait on a held condition until `ready()`; False if the monotonic deadline came first."""
    while not ready():
        left = deadline - clock.monotonic()
        if left <= 0:
            return False
        timeout = None if left == inf else left
        clock.wait(condition, timeout)
    return True


class ClockEvent:
    """A `threading.Event` whose timeout runs on a `Clock`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._changed = threading.Condition()
        self._set = False

    def is_set(self) -> bool:
        """Return whether `set` was called."""
        return self._set

    def set(self) -> None:
        """Set the event and wake all waiters."""
        with self._changed:
            self._set = True
            self._changed.notify_all()

    def wait(self, seconds: float) -> bool:
        """Wait for `set`; False on timeout."""
        deadline = self._clock.monotonic() + seconds
        with self._changed:
            return wait_until(self._clock, self._changed, self.is_set, deadline)


class BackgroundThread(ABC):
    """A thread that runs `_run`, which must wait on `_changed` and return on `_stopping`."""

    def __init__(self, name: str) -> None:
        self._changed = threading.Condition()
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """End the thread and wait for it; idempotent, and safe before `start`."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        if self._thread.ident is not None:
            self._thread.join()

    @abstractmethod
    def _run(self) -> None: ...
