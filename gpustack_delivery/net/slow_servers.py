"""Remembers which servers have timed out, so that the next call to them waits longer.

A mirror may ask its upstream, or scan a repository, before it responds. The timeout never shrinks
again: a quick response to one call says nothing about the next, and a listing fails unless all of
its calls succeed.
"""

import threading
from typing import Final
from urllib.parse import urlsplit

_MAX_FACTOR: Final = 4


class SlowServers:
    """The factor by which each server's timeout has grown. Thread-safe: `_lock` guards updates.

    Args:
        patient: whether to start with the longest timeout, for a command that does not retry.
    """

    def __init__(self, *, patient: bool = False) -> None:
        self._first = _MAX_FACTOR if patient else 1
        self._lock = threading.Lock()
        self._factors: dict[str, int] = {}

    def factor(self, url: str) -> int:
        """Return the multiplier for the timeout of the next call to this URL's server."""
        return self._factors.get(urlsplit(url).netloc, self._first)

    def was_late(self, url: str, factor: int) -> None:
        """Double a server's timeout multiplier, up to 4, after a call with `factor` timed out.

        Calls that time out together count once.
        """
        with self._lock:
            doubled = min(2 * factor, _MAX_FACTOR)
            self._factors[urlsplit(url).netloc] = max(doubled, self.factor(url))
