"""`/openapi/v3` and `/openapi/v2`, for `kubectl explain` and client-side validation.

The documents derive from the stored version's, which is fetched every 30 seconds, so a new CRD
field needs no new worker. They are served from memory: the aggregator locks `/openapi/v3` while it
waits for our response, so fetching during a request would deadlock.
"""

import hashlib
import logging
import threading
from dataclasses import dataclass
from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION
from gpustack_delivery.errors import KubeError
from gpustack_delivery.httpd import Request, Response
from gpustack_delivery.kube.responses import error_of
from gpustack_delivery.net.repeats import pause_after
from gpustack_delivery.ports import ApiForwarder, Clock, ForwardedRequest
from gpustack_delivery.waiting import ClockEvent
from gpustack_delivery.worker.public_api.documents import documents
from gpustack_delivery.worker.public_api.statuses import (
    no_such_path,
    unavailable,
)
from gpustack_delivery.worker.public_api.swagger import swagger

ROOT: Final = "/openapi/"
STORED_PATH: Final = f"/openapi/v3/apis/{GROUP}/{STORED_VERSION}"
_FETCH_SECONDS: Final = 5.0
_REFRESH_SECONDS: Final = 30.0
_FIRST_READ_SECONDS: Final = 2.0
"""The longest pause without a document, since the aggregator waits minutes after an error."""
_INDEX: Final = "v3"
_SWAGGER: Final = "v2"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Document:
    """An encoded document and its hash, which is its ETag."""

    content: bytes
    hash: str


class OpenApi:
    """Serves the OpenAPI documents from `start` to `stop`; thread-safe."""

    def __init__(self, forwarder: ApiForwarder, clock: Clock) -> None:
        self._forwarder = forwarder
        self._pages: dict[str, _Document] = {}  # by path; replaced whole, by one thread
        self._etag: str | None = None  # of the CRDs' document from which they derive
        self._asked_seconds = 0.0  # the Retry-After of the last failure
        self._stopping = ClockEvent(clock)
        self._reader = threading.Thread(target=self._refresh_loop, name="openapi", daemon=True)

    def start(self) -> None:
        """Fetch the CRDs' OpenAPI document, once before this returns and then periodically."""
        self.read()
        self._reader.start()

    def stop(self) -> None:
        """Stop refreshing; safe before `start`."""
        self._stopping.set()
        if self._reader.ident is not None:
            self._reader.join()

    def handle(self, request: Request) -> Response:
        """Serve the OpenAPI document at a request's path, or 304 if the client has it.

        Raises:
            StatusError: there is none at the path, or the CRDs' document could not be read yet.
        """
        pages = self._pages
        if not pages:
            message = "the worker has not yet read the CRDs' OpenAPI document; try again"
            raise unavailable(message)
        page = pages.get(request.path.removeprefix(ROOT).rstrip("/"))
        if page is None or request.method != "GET":
            raise no_such_path()
        tag = f'"{page.hash}"'
        headers = [("Etag", tag), ("Vary", "Accept")]
        if request.headers.get("If-None-Match") == tag:
            return Response(304, headers)
        return Response(200, [("Content-Type", "application/json"), *headers], page.content)

    def read(self) -> bool:
        """Rebuild the documents from the CRDs' OpenAPI; on failure keep them and return False."""
        headers = {"Accept": "application/json"}
        if self._etag:
            headers["If-None-Match"] = self._etag
        try:
            forwarded = ForwardedRequest("GET", STORED_PATH, headers)
            reply = self._forwarder.forward(forwarded, timeout_seconds=_FETCH_SECONDS)
            raw = reply.read()
            status = reply.status
            if status == 304 and self._etag:
                return True
            if status != 200:
                raise error_of(status, raw, retry_after=reply.header("Retry-After") or "")
            self._pages = _build_pages(raw)
            self._etag = reply.header("Etag")
        except (KubeError, msgspec.DecodeError, AttributeError, KeyError, TypeError) as error:
            _log.info("OpenAPI of the stored kinds cannot be read now: %s", error)
            self._asked_seconds = error.retry_after_seconds if isinstance(error, KubeError) else 0.0
            return False
        return True

    def _refresh_loop(self) -> None:
        failures = 0 if self._pages else 1
        while not self._stopping.wait(self._pause(failures)):
            failures = 0 if self.read() else failures + 1

    def _pause(self, failures: int) -> float:
        longest = _REFRESH_SECONDS if self._pages else _FIRST_READ_SECONDS
        return pause_after(failures, self._asked_seconds, longest) if failures else longest


def _build_pages(raw: bytes) -> dict[str, _Document]:
    found = documents(msgspec.json.decode(raw))
    pages = {}
    index = {}
    for key, document in found.items():
        path = f"{_INDEX}/{key}"
        pages[path] = _page(document)
        index[key] = {"serverRelativeURL": f"{ROOT}{path}?hash={pages[path].hash}"}
    pages[_INDEX] = _page({"paths": index})
    pages[_SWAGGER] = _page(swagger(found.values()))
    return pages


def _page(document: object) -> _Document:
    content = msgspec.json.encode(document)
    return _Document(content, hashlib.sha512(content).hexdigest().upper())
