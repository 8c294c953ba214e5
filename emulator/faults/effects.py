"""Faults of API requests. The first line of each class's docstring is its command's help."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import msgspec

from emulator.errors import ApiError, conflict, expired, failure
from emulator.http_server import Response
from emulator.hubs.gate import Gate
from emulator.objects import encoded_event
from emulator.routes import Route

Handler = Callable[[], Response]
_JSON = ("Content-Type", "application/json")
_REASONS = {
    400: "BadRequest",
    401: "Unauthorized",
    403: "Forbidden",
    404: "NotFound",
    409: "Conflict",
    410: "Expired",
    422: "Invalid",
    429: "TooManyRequests",
    500: "InternalError",
    503: "ServiceUnavailable",
    504: "Timeout",
}


class Effect(Protocol):
    """An injected fault that changes how one API request is answered."""

    def apply(self, route: Route, handle: Handler, gate: Gate) -> Response:
        """Return the faulty response. Calling `handle` serves the request normally."""


@dataclass(frozen=True, slots=True)
class Refuse:
    """The request is refused and nothing is done.

    Args:
        reason: of the Status; the usual one of the code unless given.
        retry_after: seconds, for the Retry-After header; 0 for none.
    """

    code: int = 500
    reason: str = ""
    message: str = "injected fault"
    retry_after: int = 0

    def apply(self, route: Route, handle: Handler, gate: Gate) -> Response:
        reason = self.reason or _REASONS.get(self.code, "")
        response = _error_response(failure(self.code, reason, self.message, {}))
        if self.retry_after:
            response.headers.append(("Retry-After", str(self.retry_after)))
        return response


@dataclass(frozen=True, slots=True)
class Conflict:
    """A write fails with 409 Conflict."""

    def apply(self, route: Route, handle: Handler, gate: Gate) -> Response:
        text = (
            "the object has been modified; please apply your changes to the latest version and "
            "try again"
        )
        return _error_response(conflict(route.group, route.plural, route.name, text))


@dataclass(frozen=True, slots=True)
class Delay:
    """The request is delayed; without seconds, until `release`."""

    seconds: float | None = None

    def apply(self, route: Route, handle: Handler, gate: Gate) -> Response:
        gate.wait(self.seconds)
        return handle()


@dataclass(frozen=True, slots=True)
class Hangup:
    """The connection closes without a response; with `done`, after handling the request."""

    done: bool = False

    def apply(self, route: Route, handle: Handler, gate: Gate) -> Response:
        if self.done:
            handle()
        return Response(body=lambda _: None)


@dataclass(frozen=True, slots=True)
class Gone:
    """A list or watch fails with 410 Expired."""

    def apply(self, route: Route, handle: Handler, gate: Gate) -> Response:
        version = route.parameter("resourceVersion") or "0"
        error = expired(f"too old resource version: {version} ({int(version or 0) + 1})")
        if route.verb == "watch":
            return Response(200, [_JSON], encoded_event("ERROR", error.status))
        return _error_response(error)


@dataclass(frozen=True, slots=True)
class Silence:
    """A watch stays open and sends no events."""

    def apply(self, route: Route, handle: Handler, gate: Gate) -> Response:
        return Response(200, [_JSON], _Silent(gate), live=True)


class _Silent:
    """An empty body that blocks until it is closed or the faults are released."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._closed = threading.Event()

    def __iter__(self) -> _Silent:
        return self

    def __next__(self) -> bytes:
        self._gate.wait(None, self._closed.is_set)
        raise StopIteration

    def close(self) -> None:
        """End the body. This is safe to call from any thread."""
        self._closed.set()
        self._gate.wake()


def _error_response(error: ApiError) -> Response:
    return Response(error.code, [_JSON], msgspec.json.encode(error.status) + b"\n")
