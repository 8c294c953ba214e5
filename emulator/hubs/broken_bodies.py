"""Faults that corrupt, truncate, delay or overrun a response body.

Offsets are positions in the file, not in the response: `Reset(offset=1000)` breaks the response
with byte 1000, just before that byte. For other responses they are positions in the body.
"""

import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass

from emulator.http_server import Request, Response
from emulator.hubs.gate import Gate
from emulator.hubs.replies import HubReply
from emulator.hubs.wrong_answers import UnconditionalFault


@dataclass(frozen=True)
class FaultAtOffset:
    """A fault at one byte of a file; it applies only to responses that contain this byte."""

    offset: int = 0

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        contains = reply.start <= self.offset < reply.start + reply.length
        return contains and request.method == "GET" and reply.status in {200, 206}

    def before(self, reply: HubReply) -> Iterator[bytes]:
        """Yield the part of the body before the fault's offset."""
        return reply.content.pieces(reply.start, self.offset - reply.start)

    def after(self, reply: HubReply) -> Iterator[bytes]:
        """Yield the body from the fault's offset on."""
        end = reply.start + reply.length
        return reply.content.pieces(self.offset, end - self.offset)


@dataclass(frozen=True)
class _DamagedBody(FaultAtOffset, ABC):
    """A response with the correct Content-Length and a damaged body."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        headers = [*reply.headers, ("Content-Length", str(reply.length))]
        return Response(reply.status, headers, self.body(reply))

    @abstractmethod
    def body(self, reply: HubReply) -> Iterator[bytes]:
        """Yield the damaged body."""


@dataclass(frozen=True)
class Flip(_DamagedBody):
    """One byte with some of its bits flipped."""

    mask: int = 0xFF

    def body(self, reply: HubReply) -> Iterator[bytes]:
        yield from self.before(reply)
        rest = self.after(reply)
        piece = next(rest)
        yield bytes([piece[0] ^ self.mask]) + piece[1:]
        yield from rest


class Reset(_DamagedBody):
    """The connection is reset in front of the byte."""

    def body(self, reply: HubReply) -> Iterator[bytes]:
        yield from self.before(reply)
        raise ConnectionResetError


class Close(_DamagedBody):
    """The connection is closed before the byte, short of the Content-Length."""

    def body(self, reply: HubReply) -> Iterator[bytes]:
        yield from self.before(reply)
        raise ConnectionAbortedError


@dataclass(frozen=True)
class Stall(FaultAtOffset):
    """Nothing more from the byte on, the connection staying open.

    Args:
        seconds: how long the pause is; then the rest is sent. With None it lasts until
            `faults.release()`, or until the client closes the connection.
    """

    seconds: float | None = None

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        headers = [*reply.headers, ("Content-Length", str(reply.length))]
        body = _Stalled(self, reply, gate)
        return Response(reply.status, headers, body, live=True)


class _Stalled:
    """A response body that pauses at a `Stall`'s offset; `close` from another thread ends it."""

    def __init__(self, stall: Stall, reply: HubReply, gate: Gate) -> None:
        self._gate = gate
        self._closed = threading.Event()
        self._pieces = self._run(stall, reply)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._pieces)

    def close(self) -> None:
        """End the body, and the connection with it."""
        self._closed.set()
        self._gate.wake()

    def _run(self, stall: Stall, reply: HubReply) -> Iterator[bytes]:
        yield from stall.before(reply)
        self._gate.wait(stall.seconds, self._closed.is_set)
        if self._closed.is_set():
            raise ConnectionAbortedError
        yield from stall.after(reply)


@dataclass(frozen=True)
class Overrun(UnconditionalFault):
    """More bytes than the Content-Length says; they corrupt the next response."""

    extra: bytes = b"overrun"

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:

        def send(sock: socket.socket) -> None:
            sock.sendall(_head(reply, ("Content-Length", str(reply.length))))
            for piece in reply.content.pieces(reply.start, reply.length):
                sock.sendall(piece)
            sock.sendall(self.extra)

        return Response(reply.status, body=send)


class BrokenChunks(FaultAtOffset):
    """A body in chunks, in which garbage takes the place of a chunk's size."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:

        def send(sock: socket.socket) -> None:
            sock.sendall(_head(reply, ("Transfer-Encoding", "chunked")))
            for piece in self.before(reply):
                sock.sendall(b"%x\r\n%b\r\n" % (len(piece), piece))
            sock.sendall(b"zz\r\n")

        return Response(reply.status, body=send)


class HubHangup(UnconditionalFault):
    """The connection is closed without a response."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        return Response(body=lambda _: None)


def _head(reply: HubReply, framing: tuple[str, str]) -> bytes:
    lines = [f"HTTP/1.1 {reply.status} OK"]
    lines += [f"{name}: {value}" for name, value in (*reply.headers, framing)]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")
