"""An overall deadline for HTTP responses, and detection of truncated headers.

A socket timeout limits only the gap between two bytes. A server can evade it with endless headers,
1xx responses, trailers or empty compressed blocks, so every read also checks the deadline. It
applies to everything the thread reads, including a proxy's response to CONNECT.
"""

import io
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from http import HTTPStatus
from http.client import HTTPResponse, RemoteDisconnected
from typing import Any, Final

from gpustack_delivery.host.linux import SystemClock

_DEADLINE: Final[ContextVar[float | None]] = ContextVar("deadline", default=None)
_clock: Final = SystemClock()


@contextmanager
def deadline_in(seconds: float) -> Iterator[None]:
    """Set one deadline for all responses that this thread reads in the block.

    A later read raises TimeoutError; one in progress is limited by the socket timeout.
    """
    entered = _DEADLINE.set(_clock.monotonic() + seconds)
    try:
        yield
    finally:
        _DEADLINE.reset(entered)


def time_left(seconds: float | None) -> float | None:
    """Cap a timeout at this thread's deadline; None is unlimited."""
    deadline = _DEADLINE.get()
    if deadline is None:
        return seconds
    left = max(deadline - _clock.monotonic(), 0.001)
    if seconds is None:
        return left
    return min(seconds, left)


class DeadlineResponse(HTTPResponse):
    """A response that honors its thread's deadline and rejects truncated headers."""

    def __init__(self, sock: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(sock, *args, **kwargs)
        self.sock = sock  # `BodyReader` needs it, and the base class keeps it only privately.
        deadline = _DEADLINE.get()
        if deadline is not None:
            self.fp = io.BufferedReader(_DeadlineReader(self.fp.detach(), deadline))

    def begin(self) -> None:
        """Read the status line and headers, skipping 1xx responses (`http.client` skips only 100).

        Raises:
            RemoteDisconnected: the connection ended within the headers. `http.client` would accept
                a truncated length, Location or error code.
        """
        if self.headers is not None:
            return
        reader: Any = self.fp
        lines: Any = _LineReader(reader)
        nothing: Any = None
        self.fp = lines
        try:
            super().begin()
            while 100 <= self.status < 200 and self.status != HTTPStatus.SWITCHING_PROTOCOLS:
                self.headers = self.msg = nothing
                super().begin()
        finally:
            if self.fp is lines:
                self.fp = reader
        if lines.last not in {b"\r\n", b"\n"}:
            raise RemoteDisconnected("the connection ended within the response headers")


class _LineReader:
    """Wraps a reader and remembers the last line read."""

    def __init__(self, reader: Any) -> None:
        self._reader = reader
        self.close = reader.close
        self.last = b""

    def readline(self, limit: int) -> bytes:
        line: bytes = self._reader.readline(limit)
        self.last = line
        return line


class _DeadlineReader(io.RawIOBase):
    """A raw stream that raises TimeoutError after a deadline."""

    def __init__(self, raw: io.RawIOBase, deadline: float) -> None:
        self._raw = raw
        self._deadline = deadline

    def readable(self) -> bool:
        return True

    def readinto(self, view: Any) -> int | None:
        if _clock.monotonic() > self._deadline:
            raise TimeoutError("the answer took too long")
        return self._raw.readinto(view)

    def fileno(self) -> int:
        return self._raw.fileno()

    def close(self) -> None:
        self._raw.close()
        super().close()
