"""Proxies a watch, converting each event to the public version.

The API server may send nothing on an idle watch, not even bookmarks. So a read timeout does not end
the client's watch: the upstream one is reopened from the last resourceVersion.
"""

import logging
import math
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import KubeError, ReadTimeoutError, UnreachableError
from gpustack_delivery.ports import ApiForwarder, Clock, ForwardedReply, ForwardedRequest
from gpustack_delivery.worker.public_api.request_info import RequestInfo
from gpustack_delivery.worker.public_api.rewriting import published

BOOKMARK: Final = "BOOKMARK"
# Upstream watches always request bookmarks, which come about once a minute.
_READ_TIMEOUT_SECONDS: Final = 150.0
# The API server's minimum default timeout. A watch must end, since it is authorized only at its
# start.
_DEFAULT_TIMEOUT_SECONDS: Final = 1800.0
_START_PARAMETERS: Final = ("resourceVersion", "resourceVersionMatch", "sendInitialEvents")
_log = logging.getLogger(__name__)


class UpstreamWatch:
    """The worker's watch on the API server that feeds a client's watch; it can be reopened.

    Args:
        forwarded: the first request, without a query.
        info: the client's parsed request.
        hidden: parameters that the stored version does not get.
    """

    def __init__(
        self,
        forwarder: ApiForwarder,
        clock: Clock,
        forwarded: ForwardedRequest,
        info: RequestInfo,
        hidden: tuple[str, ...],
    ) -> None:
        self._forwarder = forwarder
        self._clock = clock
        self._forwarded = forwarded
        self._info = info
        self._hidden = ("allowWatchBookmarks", *hidden)
        self._until = clock.monotonic() + (info.timeout_seconds or _DEFAULT_TIMEOUT_SECONDS)

    def open(self) -> ForwardedReply:
        """Send the client's watch request. Raises KubeError if there is no response."""
        return self._request(self._info.query_without(*self._hidden))

    def reopen(self, version: str) -> ForwardedReply | None:
        """Resume the watch after resourceVersion `version`; return None once it has timed out.

        With "", the watch starts where the client's original request did.

        Raises:
            KubeError: the request failed.
        """
        left = self._until - self._clock.monotonic()
        if left <= 0:
            return None
        hidden = [*self._hidden, "timeoutSeconds"]
        added = f"timeoutSeconds={math.ceil(left)}"
        if version:
            hidden += _START_PARAMETERS
            added += f"&resourceVersion={version}"
        reply = self._request(f"{self._info.query_without(*hidden)}&{added}")
        if reply.status >= 300:
            reply.close()
            raise UnreachableError(f"the API server answers {reply.status}", code=reply.status)
        return reply

    def _request(self, query: str) -> ForwardedReply:
        forwarded = self._forwarded
        path = f"{forwarded.target}?{query}&allowWatchBookmarks=true"
        sent = ForwardedRequest(forwarded.method, path, forwarded.headers)
        return self._forwarder.forward(sent, timeout_seconds=_READ_TIMEOUT_SECONDS)


class PublicWatchBody:
    """Streams a proxied watch to the client, converting each event to the public API version.

    Args:
        upstream: reopens the watch after a read timeout.
        reply: the stored version's watch.
        show: formats an event's object for the client.
        bookmarks: whether the client wants bookmarks.
    """

    def __init__(
        self,
        upstream: UpstreamWatch,
        reply: ForwardedReply,
        show: Callable[[str, Json], Json],
        *,
        bookmarks: bool,
    ) -> None:
        self._upstream = upstream
        self._reply = reply
        self._lines = reply.lines()
        self._show = show
        self._bookmarks = bookmarks
        self._version = ""  # the newest resourceVersion seen
        self._closed = False

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        """Return the next event's line; an upstream error ends the watch.

        Raises:
            StopIteration: the watch has ended.
        """
        while True:
            try:
                event = msgspec.json.decode(self._line())
                kind = event["type"]
                body = event["object"]
                self._track_version((body.get("metadata") or {}).get("resourceVersion", ""))
            except (KubeError, msgspec.DecodeError, AttributeError, KeyError, TypeError) as error:
                _log.info("a proxied watch failed: %s", error)
                raise StopIteration from None
            if kind != BOOKMARK or self._bookmarks:
                return encode_event(kind, self._show(kind, published(body)))

    def close(self) -> None:
        """End the watch; thread-safe and idempotent."""
        self._closed = True
        self._reply.close()

    def _line(self) -> bytes:
        """Return the next line of the stored version's watch. Raises StopIteration, KubeError."""
        while True:
            try:
                return next(self._lines)
            except ReadTimeoutError:
                reply = self._upstream.reopen(self._version)
            if reply is None:
                raise StopIteration
            self._lines = reply.lines()
            self._reply = reply
            if self._closed:  # `close` ran meanwhile and closed only the previous reply
                reply.close()

    def _track_version(self, version: str) -> None:
        """Remember the highest resourceVersion seen, from which a reopened watch resumes.

        It need not be the last one seen, since initial events are ordered by name.
        """
        if _number(version) >= _number(self._version):
            self._version = version or self._version


def encode_event(kind: str, body: Json) -> bytes:
    """Return a watch event as one line of JSON."""
    return msgspec.json.encode({"type": kind, "object": body}) + b"\n"


def _number(version: str) -> int:
    if version.isascii() and version.isdigit():
        return int(version)
    return 0
