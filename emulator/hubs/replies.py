"""Hub responses before faults are applied.

A `HubReply` keeps the whole content and the part of it that the body is, instead of bytes, so that
a fault can tell which bytes of which file it touches, and an untouched reply is sent from the page
cache.
"""

import json
import re
from dataclasses import dataclass, field
from typing import Any

from emulator.http_server import Request, Response
from emulator.hubs.content import Bytes, Content

_RANGE = re.compile(r"bytes=[ \t]*([0-9]{0,18})-([0-9]{0,18})[ \t]*")


@dataclass(slots=True)
class HubReply:
    """A hub's response before faults apply. Its body is `length` bytes of `content` at `start`."""

    status: int
    headers: list[tuple[str, str]]
    content: Content
    start: int
    length: int

    def header(self, name: str) -> str:
        """Return a header's value, "" when there is none."""
        for key, value in self.headers:
            if key.lower() == name.lower():
                return value
        return ""

    def set_header(self, name: str, value: str) -> None:
        """Set a header. An empty value removes it."""
        self.headers = [pair for pair in self.headers if pair[0].lower() != name.lower()]
        if value:
            self.headers.append((name, value))

    def response(self) -> Response:
        """Return the HTTP response."""
        body = self.content.part(self.start, self.length)
        headers = list(self.headers)
        if not isinstance(body, bytes):
            headers.append(("Content-Length", str(self.length)))
        return Response(self.status, headers, body)


@dataclass(frozen=True, slots=True)
class Subject:
    """The endpoint and file of a request, which fault rules select by.

    `endpoints` are the values of a rule's `at`: `info`, `tree`, `resolve`, `whoami`, `cdn`, and
    `bytes` for any response with a file's content. `path` is the file's within its
    repository, or empty.
    """

    endpoints: frozenset[str] = field(default_factory=frozenset)
    path: str = ""


def bytes_reply(status: int, body: bytes, kind: str) -> HubReply:
    return HubReply(status, [("Content-Type", kind)], Bytes(body), 0, len(body))


def text_reply(status: int, text: str, kind: str = "text/plain; charset=utf-8") -> HubReply:
    return bytes_reply(status, text.encode(), kind)


def redirect_reply(status: int, location: str) -> HubReply:
    """Return a redirect, which names its target in the body as well."""
    reply = text_reply(status, f"Found. Redirecting to {location}")
    reply.headers.append(("Location", location))
    return reply


def json_reply(value: Any, status: int = 200) -> HubReply:
    body = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return text_reply(status, body, "application/json; charset=utf-8")


def content_reply(
    content: Content, etag: str, request: Request, range_status: int = 206
) -> HubReply:
    """Return a file's content, or the requested range with `range_status`.

    Malformed or multiple ranges and a stale If-Range are ignored; a range past the end gets 416.
    """
    headers = [
        ("Content-Type", "application/octet-stream"),
        ("ETag", f'"{etag}"'),
        ("Accept-Ranges", "bytes"),
    ]
    size = content.size_bytes
    match = _RANGE.fullmatch(request.headers.get("Range") or "")
    condition = request.headers.get("If-Range")
    if request.method != "GET" or match is None or condition not in {None, f'"{etag}"'}:
        return HubReply(200, headers, content, 0, size)
    first = match[1]
    last = match[2]
    if first:
        start = int(first)
        if last:
            end = min(int(last) + 1, size)
        else:
            end = size
        reversed_range = bool(last) and int(last) < int(first)
    else:
        start = max(size - int(last or 0), 0)
        end = size
        reversed_range = not last
    if reversed_range:
        return HubReply(200, headers, content, 0, size)
    if start >= end:
        reply = text_reply(416, "the requested range is not satisfiable\n")
        reply.headers.append(("Content-Range", f"bytes */{size}"))
        return reply
    headers.append(("Content-Range", f"bytes {start}-{end - 1}/{size}"))
    return HubReply(range_status, headers, content, start, end - start)
