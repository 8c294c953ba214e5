"""Answers of a hub that HTTP allows, and that a client which was tried on one server gets wrong."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise

from emulator.http_server import Request, Response
from emulator.hubs.gate import Gate
from emulator.hubs.replies import HubReply
from emulator.hubs.wrong_answers import Gzip, IgnoreRange, UnconditionalFault


class GzipIfAccepted(Gzip):
    """A whole body is compressed for a client that accepts it, as Go's does by default."""

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        return reply.status == 200 and "gzip" in (request.headers.get("Accept-Encoding") or "")


@dataclass(frozen=True)
class OtherRange(IgnoreRange):
    """A range that is not quite the requested one, with a Content-Range that says so.

    Args:
        earlier_by: how many bytes before the requested start it begins.
        most_bytes: where it ends early, if this is not 0.
    """

    earlier_by: int = 0
    most_bytes: int = 0

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        end = reply.start + min(reply.length, self.most_bytes or reply.length)
        reply.start = max(reply.start - self.earlier_by, 0)
        reply.length = end - reply.start
        size = reply.content.size_bytes
        reply.set_header("Content-Range", f"bytes {reply.start}-{end - 1}/{size}")
        return reply.response()


@dataclass(frozen=True)
class Pauses:
    """A body that waits at some offsets in its file, at each until the test opens that gate."""

    gates: Mapping[int, Gate]

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        return request.method == "GET" and reply.status in {200, 206}

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        end = reply.start + reply.length
        inside = [offset for offset in sorted(self.gates) if reply.start < offset < end]

        def body() -> Iterator[bytes]:
            for first, last in pairwise((reply.start, *inside, end)):
                if first in self.gates:
                    self.gates[first].wait(None)
                yield from reply.content.pieces(first, last - first)

        headers = [*reply.headers, ("Content-Length", str(reply.length))]
        return Response(reply.status, headers, body())


class QuotesTheUrl(UnconditionalFault):
    """A server error whose page repeats the request's URL."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        return Response(500, [("Content-Type", "text/plain")], f"no {request.query}".encode())


class MalformedRedirect(UnconditionalFault):
    """A redirect that keeps the request's query, and whose path cannot be decoded."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        return Response(302, [("Location", f"/%zz?{request.query}")])
