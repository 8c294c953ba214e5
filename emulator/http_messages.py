"""Requests and responses of `http_server`, and how they are read and written."""

import http
import os
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, BinaryIO, Final

_FILE_BYTES: Final = 4 * 1024 * 1024  # a file is sent and counted in steps of this size
_TLS_BYTES: Final = 256 * 1024
_BODILESS: Final = frozenset({204, 304})
_REASONS: Final = {status.value: status.phrase for status in http.HTTPStatus}


class Headers:
    """Header fields in the order they came; names compare without case."""

    def __init__(self, pairs: Sequence[tuple[str, str]] = ()) -> None:
        self._pairs = tuple(pairs)
        self._values: dict[str, list[str]] = {}
        for name, value in self._pairs:
            self._values.setdefault(name.lower(), []).append(value)

    def get(self, name: str, default: str | None = None) -> str | None:
        """Return the first value of a field, or the default."""
        return self._values.get(name.lower(), (default,))[0]

    def get_all(self, name: str) -> list[str]:
        """Return every value of a field; empty when there is none."""
        return list(self._values.get(name.lower(), ()))

    def items(self) -> Iterator[tuple[str, str]]:
        return iter(self._pairs)

    def __contains__(self, name: str) -> bool:
        return name.lower() in self._values


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request whose body has been read.

    `target` is as the client sent it; `path` and `query` are its parts, still percent-encoded.
    `client_certificate` is the verified one as `ssl.getpeercert` shows it, None without one.
    """

    method: str
    target: str
    path: str
    query: str
    headers: Headers = field(repr=False)
    body: bytes = field(default=b"", repr=False)
    client: tuple[str, int] = ("", 0)
    client_certificate: Mapping[str, Any] | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class FileSlice:
    """A part of an open binary file, which the server closes."""

    file: BinaryIO
    offset: int
    length: int

    def close(self) -> None:
        self.file.close()


type Body = bytes | Iterator[bytes] | FileSlice | Callable[[socket.socket], None]


@dataclass(slots=True)
class Response:
    """An HTTP response.

    An iterator is sent in chunks, or as it is when the headers name a Content-Length. It may raise
    ConnectionResetError or ConnectionAbortedError to break the connection off, with a reset or
    without. A function gets the socket, writes everything itself, and the connection closes.

    `live` marks an iterator without an end of its own, such as a watch: its `close` is called from
    another thread as soon as the client hangs up or the server stops, and must end a `__next__`
    that is blocked. `done` is called once, with the number of body bytes that were sent.
    """

    status: int = 200
    headers: list[tuple[str, str]] = field(default_factory=list)
    body: Body = b""
    live: bool = False
    done: Callable[[int], None] | None = None


def read_request(
    connection: socket.socket,
    reader: BinaryIO,
    client: tuple[str, int],
    certificate: Mapping[str, Any] | None,
) -> Request | None:
    """Return the next request, None when the client has none. Raises OSError, ValueError."""
    line = reader.readline()
    if not line:
        return None
    method, target, _ = line.decode("latin-1").split()
    pairs = []
    while (line := reader.readline()) != b"\r\n":
        if not line:
            raise ConnectionAbortedError
        name, _, value = line.decode("latin-1").partition(":")
        pairs.append((name, value.strip()))
    headers = Headers(pairs)
    if "Expect" in headers:
        connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
    if "Transfer-Encoding" in headers:
        body = b"".join(_chunks(reader))
    else:
        body = _exactly(reader, int(headers.get("Content-Length") or 0))
    local = target
    if not target.startswith("/"):  # a proxy is sent an absolute URL
        without_scheme = target.partition("://")[2]
        local = "/" + without_scheme.partition("/")[2]
    path, _, query = local.partition("?")
    return Request(method, target, path, query, headers, body, client, certificate)


def _chunks(reader: BinaryIO) -> Iterator[bytes]:
    while size := int(reader.readline(), 16):
        yield _exactly(reader, size)
        reader.readline()
    while reader.readline().strip():
        pass  # the trailer


def _exactly(reader: BinaryIO, size: int) -> bytes:
    data = reader.read(size) if size else b""
    if len(data) < size:
        raise ConnectionAbortedError
    return data


def send_response(connection: socket.socket, request: Request, response: Response) -> Iterator[int]:
    """Send a response; yield the size of each piece of the body once it is sent."""
    body = response.body
    fields = list(response.headers)
    if callable(body):
        body(connection)
        return
    declared = next((value for name, value in fields if name.lower() == "content-length"), None)
    length = None if declared is None else int(declared)
    if length is None and response.status not in _BODILESS:
        if isinstance(body, bytes | FileSlice):
            if isinstance(body, bytes):
                length = len(body)
            else:
                length = body.length
            fields.append(("Content-Length", str(length)))
        else:
            fields.append(("Transfer-Encoding", "chunked"))
    lines = [f"HTTP/1.1 {response.status} {_REASONS.get(response.status, 'Unknown')}"]
    lines += [f"{name}: {value}" for name, value in fields]
    head = ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")
    if request.method == "HEAD" or response.status in _BODILESS:
        connection.sendall(head)
    elif isinstance(body, bytes):
        connection.sendall(head + body)
        yield len(body)
    else:
        connection.sendall(head)
        left = length or 0
        for size in _send_pieces(connection, body, chunked=length is None):
            left -= size
            yield size
        if length is not None and left:
            raise ConnectionAbortedError


def _send_pieces(
    connection: socket.socket, body: FileSlice | Iterator[bytes], *, chunked: bool
) -> Iterator[int]:
    if isinstance(body, FileSlice):
        yield from _send_file(connection, body)
        return
    for piece in body:
        if not piece:
            continue  # an empty chunk would end the body
        if chunked:
            connection.sendall(b"%x\r\n%b\r\n" % (len(piece), piece))
        else:
            connection.sendall(piece)
        yield len(piece)
    if chunked:
        connection.sendall(b"0\r\n\r\n")


def _send_file(connection: socket.socket, part: FileSlice) -> Iterator[int]:
    end = part.offset + part.length
    if not isinstance(connection, ssl.SSLSocket):
        for offset in range(part.offset, end, _FILE_BYTES):
            yield connection.sendfile(part.file, offset, min(end - offset, _FILE_BYTES))
        return
    # SSLSocket.sendfile would send records of 8 KiB, half the size that real servers use.
    buffer = memoryview(bytearray(min(part.length, _TLS_BYTES)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)  # full packets, as with sendfile
    for offset in range(part.offset, end, _TLS_BYTES):
        size = os.preadv(part.file.fileno(), [buffer[: end - offset]], offset)
        connection.sendall(buffer[:size])
        yield size
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
