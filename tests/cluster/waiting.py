"""Polling with a long timeout and backoff, since each poll may start a process."""

from collections.abc import Callable
from itertools import chain, repeat
from typing import Final

from spec_tests import waiting
from tests.progress import STEPS

TIMEOUT_SECONDS = 600
"""The timeout of every wait, long enough for the slowest cluster operation."""

PAUSE_SECONDS = 0.5
"""The pause between polls, after the first few."""

_PAUSES: Final = (0.02, 0.05, 0.1, 0.2)


def eventually[Found](
    condition: Callable[[], Found | None],
    what: str,
    instead: Callable[[], object] = lambda: "nothing",
    detail: Callable[[], str] = str,
) -> Found:
    """Poll until `condition` returns a truthy value, and return it.

    The progress line shows `detail()`, and the error of a timeout shows `instead()`.

    Raises:
        WaitTimeout: the timeout expired.
    """
    pauses = chain(_PAUSES, repeat(PAUSE_SECONDS))

    def poll() -> Found | None:
        value = condition()
        if not value:
            waiting.pause(next(pauses))
        return value

    with STEPS.step(f"waiting for: {what}", detail):
        return waiting.eventually(poll, what, instead=instead, timeout_seconds=TIMEOUT_SECONDS)
