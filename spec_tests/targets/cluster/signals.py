"""Ctrl-C, SIGTERM and a hang-up: the first stops a run in order, and a second one at once."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_REPEAT_SECONDS: Final = 1
"""A signal repeated within this time counts once, because make and sudo forward duplicates."""


class StopSignals:
    """Turns SIGINT, SIGTERM and SIGHUP into KeyboardInterrupt."""

    def __init__(self) -> None:
        self._first: float | None = None
        self._deferring = False
        # SIGINT too: a shell has its background jobs ignore it, and pytest would inherit that.
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._handle)

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Let a first signal take effect only after the block."""
        before = self._first
        self._deferring = True
        try:
            yield
        finally:
            self._deferring = False
        if self._first != before:
            raise KeyboardInterrupt

    def _handle(self, *_: object) -> None:
        if self._first is None:
            self._first = time.monotonic()
            if not self._deferring:
                raise KeyboardInterrupt
        elif time.monotonic() - self._first > _REPEAT_SECONDS:
            raise KeyboardInterrupt
