"""Being told to stop, by SIGTERM or SIGINT, and never missing it.

Python runs its signal handlers on the main thread alone, and the kernel may hand a process's signal
to another: to one that is just being started, for instance. A main thread that waits on a lock then
sleeps on, with the handler due and nothing to wake it; on a busy machine one stop in some dozens
was lost that way. So there is no handler. Every thread holds the signals back, and one waits for
them by name.

Commands that run until they are stopped use `shutdown_signals`. A command that ends by itself, and
waits in short steps alone, cannot sleep on for long: `interruptible` gives it a handler.

A program has a grace period between signal and kill. What it has begun may come to its end for
the first seconds of it; then `Shutdown.on_timeout` is called, to abort whatever still waits.

A program that crashes instead leaves no core file: what it held in memory, credentials above all,
is written nowhere.
"""

from __future__ import annotations

import resource
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from gpustack_delivery.adapters.host import SystemClock
from gpustack_delivery.waiting import wait_until

ORDERLY_SECONDS: Final = 5.0
_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
_clock: Final = SystemClock()  # whoever kills us counts real seconds


def _nothing() -> None:
    """Do nothing."""


class Shutdown:
    """The end of a program: what it waits for, and what happens when it comes.

    Attributes:
        requested: whether the program was told to stop.
        on_signal: called as soon as a signal arrives, from another thread; set it early.
        on_timeout: called some seconds later, if the program has not ended by then.
    """

    def __init__(self) -> None:
        self.on_signal: Callable[[], None] = _nothing
        self.on_timeout: Callable[[], None] = _nothing
        self._changed = threading.Condition()
        self.requested = self._over = False
        self._thread = threading.Thread(target=self._listen, name="shutdown", daemon=True)

    def start(self) -> None:
        """Listen for the signals, which every thread holds back."""
        self._thread.start()

    def wait(self) -> None:
        """Wait until the program is told to stop."""
        with self._changed:
            while not self.requested:
                _clock.wait(self._changed, None)

    def close(self) -> None:
        """Listen no more: the program has ended."""
        with self._changed:
            self._over = True
            self._changed.notify_all()
            if not self.requested:  # then it still listens, and cannot end before this block does
                signal.pthread_kill(self._thread.ident or 0, signal.SIGTERM)
        self._thread.join()

    def _listen(self) -> None:
        signal.sigwait(_SIGNALS)
        with self._changed:
            if self._over:
                return
            self.requested = True
            self._changed.notify_all()
        self.on_signal()
        deadline = _clock.monotonic() + ORDERLY_SECONDS
        with self._changed:
            if wait_until(_clock, self._changed, lambda: self._over, deadline):
                return
        self.on_timeout()


@contextmanager
def shutdown_signals() -> Iterator[Shutdown]:
    """Hold the signals back in this thread and in all that it starts; yield the end to wait for.

    More of them meanwhile change nothing. A crash meanwhile leaves no core file.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    core, most = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, most))
    shutdown = Shutdown()
    shutdown.start()
    try:
        yield shutdown
    finally:
        shutdown.close()
        while signal.sigtimedwait(_SIGNALS, 0):
            pass
        resource.setrlimit(resource.RLIMIT_CORE, (core, most))
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def interruptible() -> Iterator[None]:
    """Let SIGTERM interrupt the main thread as Ctrl-C does, by a KeyboardInterrupt."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
