"""The hub's CDN, which serves large files by signed URL.

It needs no token. A client that sends one here leaks it, and the request log shows that. A URL
can be signed for one Range header, and then refuses every other.
"""

import hashlib
import hmac
import re
import secrets
import threading
from urllib.parse import parse_qs, quote, unquote

from emulator.contracts import Clock
from emulator.http_server import Request
from emulator.hubs.content import Content
from emulator.hubs.replies import HubReply, Subject, content_reply, text_reply
from emulator.hubs.repository import CommittedFile

_PREFIX = "/lfs/"
_RANGE_FROM_BYTES = 50_000_000_000  # as on real CDNs, a larger file is only served in ranges


class ContentHost:
    """A fake CDN that serves a hub's large files by signed URL."""

    url_lifetime_seconds = 3600.0

    def __init__(self, clock: Clock, range_status: int = 206) -> None:
        self._range_status = range_status
        self._clock = clock
        self._key = secrets.token_bytes(32)
        self._lock = threading.Lock()
        self._contents: dict[str, Content] = {}

    def signed_path(self, file: CommittedFile, only_range: str = "") -> str:
        """Return a freshly signed path and query for a file, or for one range of it."""
        digest = file.content.sha256
        with self._lock:
            self._contents[digest] = file.content
        path = f"{_PREFIX}{digest}/{quote(file.path)}"
        expires = int(self._clock.now() + self.url_lifetime_seconds)
        signature = self._signature(path, expires, only_range)
        policy = ""
        if only_range:
            policy = f"&ByteRange={quote(only_range)}"
        return f"{path}?Expires={expires}{policy}&Signature={signature}&Key-Pair-Id=EMULATOR"

    def reply_to(self, request: Request) -> tuple[HubReply, Subject]:
        digest, _, name = request.path.removeprefix(_PREFIX).partition("/")
        subject = Subject(frozenset({"cdn", "bytes"}), unquote(name, errors="replace"))
        return self._reply(request, digest), subject

    def _reply(self, request: Request, digest: str) -> HubReply:
        if request.method not in {"GET", "HEAD"}:
            return _error_reply(405, "MethodNotAllowed", "Only GET and HEAD are served here")
        error = self._signature_error(request)
        if error:
            return _error_reply(403, *error)
        with self._lock:
            content = self._contents.get(digest)
        if content is None:
            return _error_reply(404, "NoSuchKey", "The specified key does not exist")
        whole = request.method == "GET" and "Range" not in request.headers
        if whole and content.size_bytes > _RANGE_FROM_BYTES:
            return _error_reply(
                400, "InvalidRequest", "A file this large is given out in ranges only"
            )
        return content_reply(content, digest, request, self._range_status)

    def _signature_error(self, request: Request) -> tuple[str, str] | None:
        """Return the error code and message for an invalid or expired signature."""
        query = parse_qs(request.query)
        expires = query.get("Expires", [""])[0]
        signature = query.get("Signature", [""])[0]
        if not re.fullmatch(r"[0-9]{1,12}", expires):
            return "AccessDenied", "The URL is not signed"
        only_range = query.get("ByteRange", [""])[0]
        expected = self._signature(request.path, int(expires), only_range)
        if not hmac.compare_digest(expected.encode(), signature.encode()):
            return "SignatureDoesNotMatch", "The signature does not match"
        if self._clock.now() > int(expires):
            return "AccessDenied", "Request has expired"
        if only_range and request.headers.get("Range") != only_range:
            return "AccessDenied", "Auth failed: invalid range"
        return None

    def _signature(self, path: str, expires: int, only_range: str) -> str:
        signed = f"{path}\n{expires}\n{only_range}"
        return hmac.new(self._key, signed.encode(), hashlib.sha256).hexdigest()


def _error_reply(status: int, code: str, message: str) -> HubReply:
    text = (
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    )
    return text_reply(status, text, "application/xml")
