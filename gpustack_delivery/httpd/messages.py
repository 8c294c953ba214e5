"""Requests, responses and server limits.

A handler gets only complete, well-formed requests, with the body already read. A response body is
bytes, an iterator or a part of a file.
"""

import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, BinaryIO, Self


class Headers:
    """Header fields in the order of their arrival. Names are case-insensitive."""

    def __init__(self, pairs: Sequence[tuple[str, str]] = ()) -> None:
        self._pairs = tuple(pairs)
        self._index: dict[str, list[str]] = {}
        for name, value in self._pairs:
            self._index.setdefault(name.lower(), []).append(value)

    def get(self, name: str) -> str | None:
        """Return the first value of a field, or None."""
        values = self._index.get(name.lower())
        return values[0] if values else None

    def get_all(self, name: str) -> list[str]:
        """Return every value of a field, in order; empty when there is none."""
        return list(self._index.get(name.lower(), ()))

    def items(self) -> Iterator[tuple[str, str]]:
        """Yield the fields in their original order and case."""
        return iter(self._pairs)

    def __contains__(self, name: str) -> bool:
        return name.lower() in self._index

    def __repr__(self) -> str:
        # Values may be credentials; a repr ends up in logs and tracebacks.
        return f"Headers({', '.join(name for name, _ in self._pairs)})"


@dataclass(frozen=True, slots=True)
class Request:
    """One whole request.

    `target` is the request-target as sent. `path` and `query` are its parts, still
    percent-encoded; an absolute-form target has lost scheme and authority there.
    `client_certificate` is the verified TLS client certificate as `ssl.getpeercert` shows it, None
    when there is none.
    """

    method: str
    target: str
    path: str
    query: str
    headers: Headers = field(repr=False)
    body: bytes = field(default=b"", repr=False)
    client_certificate: Mapping[str, Any] | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class FileSlice:
    """A part of an open binary file, which the response owns: the server closes it."""

    file: BinaryIO
    offset: int
    length: int

    def close(self) -> None:
        """Close the file."""
        self.file.close()


type Body = bytes | Iterator[bytes] | FileSlice


@dataclass(slots=True)
class Response:
    """An HTTP response.

    The type of the body decides the framing. Bytes and FileSlice get a Content-Length. An iterator
    is sent in chunks, and its `close` method, if any, is called when it ends or the client is gone.

    `live` marks an iterator without an end of its own, such as a watch. As soon as the client hangs
    up or the server stops, its `close` is called from another thread, perhaps more than once, and
    must wake a blocked `__next__`. A running generator cannot be closed, so a live body must not be
    a generator.

    `done` is called once after the response was sent or has failed.
    """

    status: int = 200
    headers: list[tuple[str, str]] = field(default_factory=list)
    body: Body = b""
    live: bool = False
    done: Callable[[], object] | None = None

    @classmethod
    def text(cls, status: int, message: str, *headers: tuple[str, str]) -> Self:
        """Return a response whose body is one line of text."""
        content_type = ("Content-Type", "text/plain; charset=utf-8")
        return cls(status, [content_type, *headers], f"{message}\n".encode())


type Handler = Callable[[Request], Response]
type Tls = ssl.SSLContext | Callable[[str | None], ssl.SSLContext]


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """Size limits and timeouts of a server.

    `idle_seconds` exceeds the API server's own idle timeout of 90 s, so that the API server never
    sends a review on a connection that we are closing. `header_seconds` counts from a request's
    first byte, and also limits the wait for that byte on a new connection. `body_seconds` is the
    time for a whole request body, and `write_seconds` is how long a client may read nothing
    (up to twice that during a file).

    `body_bytes` limits one body, and `bodies_bytes` the sum of all bodies larger than `head_bytes`.
    A request waits `budget_wait_seconds` for its share of that sum.

    The `certified_` limits apply to a client with a verified certificate. A front proxy sends one
    header field for each of a user's groups, and Kubernetes' own servers accept that many.
    """

    head_bytes: int = 64 * 1024
    header_count: int = 128
    certified_head_bytes: int = 1024 * 1024
    certified_header_count: int = 16384
    body_bytes: int = 8 * 1024 * 1024
    bodies_bytes: int = 32 * 1024 * 1024
    handshake_seconds: float = 10.0
    header_seconds: float = 10.0
    body_seconds: float = 60.0
    budget_wait_seconds: float = 2.0
    idle_seconds: float = 120.0
    write_seconds: float = 60.0
    connections: int = 4096
    backlog: int = 1024


class HttpError(Exception):
    """Rejects a request with a status code, and any further header fields."""

    def __init__(self, status: int, message: str, *headers: tuple[str, str]) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers
