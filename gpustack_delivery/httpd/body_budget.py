"""A memory limit that the request bodies of all connections share.

A body no larger than the header limit is not counted. A larger one reserves its size from before it
is read until the handler returns. If the budget is exhausted, the request waits briefly and then
evicts older connections that are still uploading. If that frees too little, it gets a 503 with
Retry-After.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from gpustack_delivery.httpd.messages import HttpError, ServerLimits


class BodyOwner(Protocol):
    """A connection whose request has a body."""

    def evict(self) -> bool:
        """Close the connection if it is waiting for its client; return whether it was closed."""


class BodyBudget:
    """One server's memory budget for large request bodies; thread-safe."""

    def __init__(self, limits: ServerLimits) -> None:
        self._limits = limits
        self._freed = threading.Condition()
        self._free = limits.bodies_bytes
        self._held: dict[BodyOwner, tuple[float, int]] = {}  # since when, and bytes; oldest first

    @contextmanager
    def hold(self, holder: BodyOwner, length: int | None) -> Iterator[None]:
        """Reserve memory for a body; a chunked one (length None) reserves the maximum.

        Raises:
            HttpError: the budget is exhausted and no connection can be evicted.
        """
        limits = self._limits
        if length is None:
            length = limits.body_bytes
        size = min(length, limits.bodies_bytes)
        if size <= limits.head_bytes:
            yield
            return
        self._acquire(holder, size)
        try:
            yield
        finally:
            with self._freed:
                self._release(holder)

    def _acquire(self, holder: BodyOwner, size: int) -> None:
        began = time.monotonic()
        with self._freed:
            if not self._freed.wait_for(
                lambda: self._free >= size, self._limits.budget_wait_seconds
            ):
                self._evict_slow(size, began)
            if self._free < size:
                message = "too many large requests are being read or answered; try again"
                raise HttpError(503, message, ("Retry-After", "1"))
            self._free -= size
            self._held[holder] = (time.monotonic(), size)

    def _release(self, holder: BodyOwner) -> None:
        _, size = self._held.pop(holder, (0.0, 0))  # an evicted one is released already
        self._free += size
        self._freed.notify_all()

    def _evict_slow(self, size: int, began: float) -> None:
        """Evict uploads that started before `began`, oldest first, until `size` bytes are free.

        Newer ones are spared, or a burst of fast clients would evict each other.
        """
        for holder, (since, _) in list(self._held.items()):
            if self._free < size and since < began and holder.evict():
                self._release(holder)
