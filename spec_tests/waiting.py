"""Real-time polling, for sockets, threads and processes, which do not follow a manual clock."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final, TypeVar

PATIENCE_SECONDS: Final = 20.0
"""The default timeout; it is no part of the contract."""

SOON_SECONDS: Final = 5.0
"""The timeout for work that is already in progress."""

Found = TypeVar("Found")


def pause(seconds: float) -> None:
    """Sleep in real time."""
    threading.Event().wait(seconds)


class TooLate(AssertionError):
    """A wait timed out."""


def eventually(
    ask: Callable[[], Found | None],
    what: str = "the condition",
    *,
    instead: Callable[[], object] = lambda: "nothing",
    patience_seconds: float = PATIENCE_SECONDS,
    interval_seconds: float = 0.002,
) -> Found:
    """Poll until `ask` returns a true value, and return that value.

    Raises:
        TooLate: on timeout; the message includes the result of `instead`.
    """
    give_up = time.monotonic() + patience_seconds
    while True:
        answer = ask()
        if answer:
            return answer
        if time.monotonic() > give_up:
            raise TooLate(f"{what}: not within {patience_seconds:g} s; there was {instead()}")
        pause(interval_seconds)
