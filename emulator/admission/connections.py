"""Keeps the connection to a webhook open between calls, as a real API server does."""

import select
import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Final

from emulator.contracts import Clock

LIFETIME_SECONDS: Final = 5
"""How long a connection to a webhook is reused.

A real API server keeps it far longer, which would hide a bad new certificate.
"""


@dataclass(frozen=True, slots=True)
class _Kept:
    destination: Hashable
    connection: HTTPConnection
    expires: float

    def is_usable(self, now: float) -> bool:
        # An idle connection becomes readable when the server closes it.
        poll = select.poll()
        poll.register(self.connection.sock, select.POLLIN)
        return now < self.expires and not poll.poll(0)


class KeptConnection:
    """Keeps the last connection to a webhook open for reuse. Concurrent calls open their own."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._idle: _Kept | None = None
        self._times_closed = 0

    def call[Result](
        self,
        destination: Hashable,
        connect: Callable[[], HTTPConnection],
        exchange: Callable[[HTTPConnection], Result],
    ) -> Result:
        """Send a request, reusing the open connection if it has the same destination."""
        now = self._clock.monotonic()
        with self._lock:
            kept = self._idle
            self._idle = None
        if kept and kept.destination == destination and kept.is_usable(now):
            return self._use(kept, exchange)
        if kept:
            kept.connection.close()
        return self._use(_Kept(destination, connect(), now + LIFETIME_SECONDS), exchange)

    def close(self) -> None:
        """Close the kept connection, and those in use when their calls end."""
        with self._lock:
            kept = self._idle
            self._idle = None
            self._times_closed += 1
        if kept:
            kept.connection.close()

    def _use[Result](self, kept: _Kept, exchange: Callable[[HTTPConnection], Result]) -> Result:
        unwanted: _Kept | None = kept
        times_closed = self._times_closed
        try:
            result = exchange(kept.connection)
            with self._lock:
                # `Connection: close` leaves no socket, and the next request would not use TLS.
                if kept.connection.sock and times_closed == self._times_closed:
                    unwanted = self._idle
                    self._idle = kept
            return result
        finally:
            if unwanted:
                unwanted.connection.close()
