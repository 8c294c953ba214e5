"""Faults that are valid HTTP: a wrong status, page, range or length."""

import gzip
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from email.utils import format_datetime
from typing import Any

from emulator.http_server import Request, Response
from emulator.hubs.gate import Gate
from emulator.hubs.replies import HubReply

_PAGE = (
    "<!DOCTYPE html>\n<html><head><title>Sign in to continue</title></head>\n"
    "<body><h1>Sign in to continue</h1><p>This network needs you to sign in first.</p></body>"
).ljust(627) + "</html>\n"


class UnconditionalFault:
    """A fault that applies to every response."""

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        return True


@dataclass(frozen=True)
class Status(UnconditionalFault):
    """A status instead of the normal response.

    Args:
        retry_after: seconds, a time that is sent as an HTTP date, or the header as it is.
        headers: further headers, such as X-Error-Code or RateLimit.
    """

    code: int
    body: str = ""
    retry_after: int | str | datetime | None = None
    headers: Sequence[tuple[str, str]] = ()

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        headers = [("Content-Type", "text/plain; charset=utf-8"), *self.headers]
        if isinstance(self.retry_after, datetime):
            headers.append(("Retry-After", format_datetime(self.retry_after, usegmt=True)))
        elif self.retry_after is not None:
            headers.append(("Retry-After", str(self.retry_after)))
        return Response(self.code, headers, self.body.encode())


@dataclass(frozen=True)
class HtmlPage(UnconditionalFault):
    """A proxy's or captive portal's page where something else was expected."""

    status: int = 200
    body: str = _PAGE

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        headers = [("Content-Type", "text/html; charset=utf-8")]
        return Response(self.status, headers, self.body.encode())


@dataclass(frozen=True)
class Redirect(UnconditionalFault):
    """A redirect; without a location, a redirect loop."""

    location: str = ""
    status: int = 302

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        return Response(self.status, [("Location", self.location or request.target)])


@dataclass(frozen=True)
class HubDelay(UnconditionalFault):
    """The response is delayed; without seconds, until `release`."""

    seconds: float | None = None

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        gate.wait(self.seconds)
        return reply.response()


class IgnoreRange:
    """200 and the whole file, ignoring the Range header."""

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        return reply.status in {200, 206} and bool(reply.header("Content-Range"))

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        reply.status = 200
        reply.start = 0
        reply.length = reply.content.size_bytes
        reply.set_header("Content-Range", "")
        return reply.response()


@dataclass(frozen=True)
class WrongRange(IgnoreRange):
    """The requested bytes with a wrong Content-Range.

    Args:
        start_by: added to both ends of the range.
        total_by: added to the file's size.
    """

    start_by: int = 0
    total_by: int = 0

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        start = reply.start + self.start_by
        total = reply.content.size_bytes + self.total_by
        reply.set_header("Content-Range", f"bytes {start}-{start + reply.length - 1}/{total}")
        return reply.response()


@dataclass(frozen=True)
class Resize(UnconditionalFault):
    """A correctly framed body that is padded with zeros or truncated."""

    by: int

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        data = b"".join(reply.content.pieces(reply.start, reply.length))
        if self.by > 0:
            data = data + bytes(self.by)
        else:
            data = data[: max(len(data) + self.by, 0)]
        return Response(reply.status, list(reply.headers), data)


class Gzip(UnconditionalFault):
    """The response is gzip-encoded although the client did not accept that."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        data = b"".join(reply.content.pieces(reply.start, reply.length))
        headers = [*reply.headers, ("Content-Encoding", "gzip")]
        return Response(reply.status, headers, gzip.compress(data, mtime=0))


class Unmeasured(UnconditionalFault):
    """The response is chunked, without Content-Length."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        pieces = reply.content.pieces(reply.start, reply.length)
        return Response(reply.status, list(reply.headers), pieces)


@dataclass(frozen=True)
class Rewrite(UnconditionalFault):
    """A JSON response transformed by `change`."""

    change: Callable[[Any], Any]

    def applies_to(self, request: Request, reply: HubReply) -> bool:
        return reply.header("Content-Type").startswith("application/json")

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        value = json.loads(b"".join(reply.content.pieces(0, reply.content.size_bytes)))
        data = json.dumps(self.change(value)).encode()
        return Response(reply.status, list(reply.headers), data)


@dataclass(frozen=True)
class NextLink(UnconditionalFault):
    """A page whose `Link` names another next page; the header as given when it holds a `<`."""

    url: str

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        if "<" in self.url:
            link = self.url
        else:
            link = f'<{self.url}>; rel="next"'
        reply.set_header("Link", link)
        return reply.response()


def mask_digests(entries: Any) -> Any:
    """Mask the LFS digests of a tree page, as a gated repository does without access."""
    return [_mask_digest(entry) for entry in entries]


def _mask_digest(entry: Any) -> Any:
    if "lfs" not in entry:
        return entry
    lfs = entry["lfs"] | {"oid": "*" * 64}
    return entry | {"lfs": lfs}


EXPIRED_URL = Status(
    403,
    '<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>AccessDenied</Code>'
    "<Message>Request has expired</Message></Error>",
    headers=(("X-Cache", "Error from cdn"),),
)
"""The content host's response to an expired signed URL."""
