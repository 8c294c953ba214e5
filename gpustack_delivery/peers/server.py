"""The HTTPS server from which peers read listings and files.

    GET /peer/v1/trees/{hex}                  a published tree's listing
    GET /peer/v1/trees/{hex}/files/{path}     one of its files, or one range of that file
    GET /peer/v1/partial/{hex}                the progress of a running download
    GET /peer/v1/partial/{hex}/files/{path}   one of its files or a range, once that has arrived
    GET /peer/v1/nodes/{hex}                  the plugins, and which of them have the tree

The first two routes are the contract's, and the others are extensions. The `partial` routes also
serve a published tree, so a downstream peer can continue after the download has ended. HEAD is
accepted too. A poll for progress that has `PROGRESS_HEADER` waits for news. Unless authentication
is turned off, every request is authenticated before it is routed.

A file's path is decoded once and must match an entry of the listing exactly, which rules out path
traversal. A published file is then opened one component at a time, without following symlinks.

Requests run on many threads, and share no mutable state in `PeerServer`. A file response holds
one of the `ServingSlots` until its body is sent. A request that must wait for a download's bytes
does so before it takes a slot, so it does not block other responses. Only the wait for a complete
download to be published holds a slot. An open file stays readable even if its tree is collected
during the response.
"""

import logging
import os
import re
import ssl
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import unquote_to_bytes

import msgspec

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.errors import HostError, KubeError
from gpustack_delivery.host.paths import exists
from gpustack_delivery.httpd import FileSlice, HttpError, Request, Response, Server, ServerLimits
from gpustack_delivery.peers.messages import (
    PROGRESS_HEADER,
    SUSPECT_HEADER,
    PeerProgress,
    ProgressRequest,
)
from gpustack_delivery.peers.served_downloads import ServedDownload, ServedDownloads
from gpustack_delivery.ports import Clock
from gpustack_delivery.redaction import Token
from gpustack_delivery.store.layout import digest_of
from gpustack_delivery.store.markers import encode_listing
from gpustack_delivery.store.trees import Trees
from gpustack_delivery.waiting import wait_until

_ROUTE: Final = re.compile(r"/peer/v1/(trees|partial|nodes)/([^/]*)(?:/files/(.*))?", re.DOTALL)
HEADER_SECONDS: Final = 30.0
DRAIN_SECONDS: Final = 10.0
_EXTRA_CONNECTIONS: Final = 1024  # for queued and idle requests, and a fleet that asks for rosters
_BEARER: Final = re.compile(r"Bearer +([!-~]+) *", re.IGNORECASE)
_RANGE: Final = re.compile(r"bytes=(\d{0,19})-(\d{0,19})")
_log = logging.getLogger(__name__)


class ServingSlots:
    """A semaphore that limits concurrent file responses, and can be closed.

    Thread-safe: `_changed` guards `_free` and `_closed`.
    """

    def __init__(self, clock: Clock, count: int) -> None:
        self.count = count
        self._clock = clock
        self._changed = threading.Condition()
        self._free = count
        self._closed = False

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Wait for a free slot, and hold it during the block.

        Rule: PS-SRV-01.

        Raises:
            HttpError: the plugin is stopping, and no slot is free.
        """
        with self._changed:
            wait_until(self._clock, self._changed, lambda: self._free > 0 or self._closed)
            if not self._free:
                raise HttpError(503, "the plugin is stopping")
            self._free -= 1
        try:
            yield
        finally:
            with self._changed:
                self._free += 1
                self._changed.notify()

    def close(self) -> None:
        """Fail the requests that are waiting for a slot."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()


class PeerServer(Server):
    """The server for other plugins. It listens from `start` until `stop`.

    Args:
        address: the host and port to listen on; port 0 takes a free one.
        tls: holds the certificate that the node's status names.
        roster: returns a digest's `Roster` as JSON, or None if the API server fails.
        slots: limits the concurrent file responses.
        authenticate: checks a bearer token, and may raise `KubeError`. None turns the check off.
        suspect: is called with a tree's digest when a peer reports, with `SUSPECT_HEADER`, that it
            has read wrong bytes from the tree.
    """

    def __init__(
        self,
        address: tuple[str, int],
        *,
        tls: ssl.SSLContext,
        trees: Trees,
        downloads: ServedDownloads,
        roster: Callable[[str], bytes | None],
        slots: ServingSlots,
        authenticate: Callable[[Token], bool] | None,
        suspect: Callable[[str], None],
    ) -> None:
        self._suspect = suspect
        host, port = address
        self._trees = trees
        self._downloads = downloads
        self._roster = roster
        self._slots = slots
        self._authenticate = authenticate
        limits = ServerLimits(
            header_seconds=HEADER_SECONDS,
            body_bytes=0,
            connections=slots.count + _EXTRA_CONNECTIONS,
        )
        super().__init__(self._handle, name="peers", host=host, port=port, tls=tls, limits=limits)

    def stop(self, drain_seconds: float = DRAIN_SECONDS) -> None:
        """Fail the requests that wait, and give running responses time to finish. Idempotent."""
        self._slots.close()
        self._downloads.end()
        super().stop(drain_seconds)

    def _handle(self, request: Request) -> Response:
        try:
            self._check_caller(request)
            if request.method not in ("GET", "HEAD"):
                raise HttpError(405, "only GET is answered", ("Allow", "GET, HEAD"))
            return self._route(request)
        except HttpError as refusal:
            return _error_response(refusal)
        except HostError as error:
            _log.warning("a peer is not served: %s detail=%s", error, error.detail)
            # Not 503: callers take that for an outage of the API server, and wait for this node.
            return _error_response(HttpError(500, "the cache cannot be read"))

    def _check_caller(self, request: Request) -> None:
        """Require a plugin's bearer token. This comes before routing, so it covers unknown paths.

        Rule: PS-SRV-02.
        """
        if self._authenticate is None:
            return
        found = _BEARER.fullmatch(request.headers.get("Authorization") or "")
        try:
            if found is not None and self._authenticate(Token(found[1])):
                return
        except KubeError as error:
            _log.warning("a peer's token could not be reviewed: %s (%s)", error, error.detail)
            raise HttpError(503, "the token cannot be reviewed now, ask again") from None
        raise HttpError(401, "a plugin's token is required", ("WWW-Authenticate", "Bearer"))

    def _route(self, request: Request) -> Response:
        """Respond to an authenticated request, according to its path.

        The routes under `trees` serve published trees only. A malformed digest gets 400, and an
        unknown route, tree or file gets 404.

        Rules: PS-SRV-01, PS-SRV-03.
        """
        route = _ROUTE.fullmatch(request.path)
        if route is None or (route[1] == "nodes" and route[3] is not None):
            raise HttpError(404, "there is nothing here")
        kind, name, path = route.groups()
        digest = digest_of(name)
        if digest is None:
            raise HttpError(400, "a tree is named by the 64 hex digits of its digest")
        if kind == "nodes":
            roster = self._roster(digest)
            if roster is None:
                raise HttpError(503, "the API server cannot be asked now, ask again")
            return _json(roster)
        if SUSPECT_HEADER in request.headers:
            self._suspect(digest)
        # Look for the download first. A tree that is published between the two lookups is then
        # found by at least one of them.
        download = None
        if kind == "partial":
            download = self._downloads.of(digest)
        folder = self._trees.directory(digest)
        if kind == "partial" and path is None:
            return self._progress(request, digest, download)
        if folder is not None:
            if path is None:
                return self._listing(digest, folder)
            return self._file(request, digest, folder / "tree", path)
        if download is None or path is None:
            raise HttpError(404, "the tree is not published on this node")
        return self._partial_file(request, download, path)

    def _listing(self, digest: str, folder: Path) -> Response:
        manifest = self._trees.manifest(digest)
        if manifest is None:
            if exists(folder / "manifest.json"):
                raise HttpError(500, "the stored listing is damaged")
            raise HttpError(404, "the tree has no stored listing")
        return _json(encode_listing(manifest))

    def _progress(self, request: Request, digest: str, download: ServedDownload | None) -> Response:
        """Respond with a download's progress. A published tree is reported as complete."""
        header = request.headers.get(PROGRESS_HEADER)
        try:
            wanted = msgspec.json.decode(header or "{}", type=ProgressRequest)
        except msgspec.DecodeError, RecursionError:
            raise HttpError(400, f"{PROGRESS_HEADER} cannot be read") from None
        if download is not None:
            progress = download.progress(wanted)
            if progress is not None:
                return _json(msgspec.json.encode(progress))
        manifest = self._trees.manifest(digest)
        if manifest is not None:
            return _json(msgspec.json.encode(PeerProgress(manifest.size_bytes, offsets=())))
        # A plugin that lacks this route responds with 404 even while it downloads. Callers that
        # send the header get 410 instead, so that they can tell the two cases apart.
        status = 410 if header else 404
        raise HttpError(status, "the tree is not downloaded on this node")

    def _file(self, request: Request, digest: str, tree: Path, encoded: str) -> Response:
        part = _resolve_range(request, self._trees.manifest(digest), encoded)

        def open_descriptor() -> int:
            try:
                return _open_published(tree, part)
            except OSError as error:
                _log.error("a published file cannot be read: digest=%s error=%s", digest, error)
                raise HttpError(500, "the file cannot be read") from None

        return self._send(part, open_descriptor)

    def _partial_file(self, request: Request, download: ServedDownload, encoded: str) -> Response:
        """Wait until the requested bytes have been downloaded, and respond with them.

        If the wait ends first, a range request gets the part that has arrived. The response is 503
        if no part has, or if the whole file was requested.
        """
        ingest = download.ingest()
        if ingest is None:
            raise HttpError(503, "the tree is not listed yet")
        manifest = ingest.manifest
        part = _resolve_range(request, manifest, encoded)
        entry = manifest.by_path[part.path]

        def open_descriptor() -> int:
            with suppress(OSError):
                return ingest.open(entry)
            # The file may have been moved, because the tree is being published.
            if ingest.complete():
                download.await_end()
            with suppress(OSError):
                folder = self._trees.directory(manifest.digest)
                if folder is not None:
                    return _open_published(folder / "tree", part)
            raise HttpError(503, "the file is not there now")

        readable = download.readable(ingest, entry, part.end)
        if readable < part.end and (part.status == 200 or readable <= part.start):
            raise HttpError(503, "that part has not arrived")
        return self._send(replace(part, end=min(part.end, readable)), open_descriptor)

    def _send(self, part: _Range, open_descriptor: Callable[[], int]) -> Response:
        """Wait for a slot, and return a response that holds it until the range has been sent."""
        with ExitStack() as held:
            held.enter_context(self._slots.hold())
            file = os.fdopen(open_descriptor(), "rb")
            body = FileSlice(file, part.start, part.end - part.start)
            return Response(part.status, part.headers(), body, done=held.pop_all().close)


@dataclass(frozen=True, slots=True)
class _Range:
    """The requested part of a file."""

    path: str
    size_bytes: int
    start: int
    end: int
    status: int

    def headers(self) -> list[tuple[str, str]]:
        """Return the response headers."""
        headers = [("Content-Type", "application/octet-stream"), ("Accept-Ranges", "bytes")]
        if self.status == 206:
            span = f"bytes {self.start}-{self.end - 1}/{self.size_bytes}"
            headers.append(("Content-Range", span))
        return headers


def _resolve_range(request: Request, manifest: Manifest | None, encoded: str) -> _Range:
    """Return the file and the range that a request names.

    Only a path that is in the listing is accepted. A listing has no absolute path and no `..`
    segment, so no encoding of the request can lead out of the tree.

    Rule: PS-SRV-03.

    Raises:
        HttpError: the file is not listed, or it ends before the range begins.
    """
    path = unquote_to_bytes(encoded).decode("utf-8", "surrogateescape")
    if manifest is None or path not in manifest.by_path:
        raise HttpError(404, "the tree has no such file")
    size_bytes = manifest.by_path[path].size_bytes
    wanted = _parse_range(request, size_bytes)
    if wanted is None:
        return _Range(path, size_bytes, start=0, end=size_bytes, status=200)
    start, end = wanted
    return _Range(path, size_bytes, start, end, status=206)


def _parse_range(request: Request, size: int) -> tuple[int, int] | None:
    """Return the start and the exclusive end of the requested range, or None for the whole file.

    Anything but a single byte range gets the whole file, as RFC 9110 allows. So does a request with
    `If-Range`, because responses have no validator. A HEAD request's range is ignored.

    Rule: PS-SRV-01.

    Raises:
        HttpError: the file ends before the range begins.
    """
    found = _RANGE.fullmatch((request.headers.get("Range") or "").strip())
    if found is None or request.method != "GET" or "If-Range" in request.headers:
        return None
    first, last = found.groups()
    if not (first or last) or (first and last and int(last) < int(first)):
        return None
    if first and last:
        start = int(first)
        end = min(size, int(last) + 1)
    elif first:
        start = int(first)
        end = size
    else:  # `last` is the length of a suffix
        start = max(0, size - int(last))
        end = size
    if start >= end:
        raise HttpError(416, "the file ends before that", ("Content-Range", f"bytes */{size}"))
    return start, end


def _open_published(tree: Path, part: _Range) -> int:
    """Open a published file and return its descriptor, without following any symlink.

    Rule: PS-SRV-03.

    Raises:
        OSError: the path does not lead to a regular file of the listed size.
    """
    *folders, name = part.path.split("/")
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC
    folder = os.open(tree, flags | os.O_DIRECTORY)
    try:
        for segment in folders:
            below = os.open(segment, flags | os.O_DIRECTORY, dir_fd=folder)
            os.close(folder)
            folder = below
        descriptor = os.open(name, flags | os.O_NONBLOCK, dir_fd=folder)
    finally:
        os.close(folder)
    info = os.fstat(descriptor)
    if not stat.S_ISREG(info.st_mode) or info.st_size != part.size_bytes:
        os.close(descriptor)
        raise OSError(f"it is not the file that was published: {part.path!r}")
    return descriptor


def _json(body: bytes) -> Response:
    return Response(200, [("Content-Type", "application/json")], body)


def _error_response(error: HttpError) -> Response:
    body = msgspec.json.encode({"error": str(error)})
    headers = [("Content-Type", "application/json"), *error.headers]
    return Response(error.status, headers, body)
