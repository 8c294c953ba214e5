"""JSON responses and Kubernetes Status errors.

Any part of the public API raises a StatusError, which `service` returns as a Status.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.httpd import Response

JSON: Final = [("Content-Type", "application/json")]


class StatusError(Exception):
    """An error that is returned to the client as a Status.

    Args:
        code: the HTTP status.
        reason: the Status reason, such as `Forbidden`.
        message: for the client; says what to change.
        details: the Status details, if any.
        headers: additional response headers.
    """

    def __init__(
        self,
        code: int,
        reason: str,
        message: str,
        *,
        details: Json | None = None,
        headers: Sequence[tuple[str, str]] = (),
    ) -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason
        self.details = details
        self.headers = headers

    def to_wire(self) -> Json:
        """Return the Status object."""
        status: Json = {
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": str(self),
            "reason": self.reason,
            "code": self.code,
        }
        if self.details:
            status["details"] = self.details
        return status


def status_response(error: StatusError) -> Response:
    """Return an error as a Status response."""
    return document(error.to_wire(), error.code, [*JSON, *error.headers])


def document(body: Json, code: int = 200, headers: list[tuple[str, str]] | None = None) -> Response:
    """Return an HTTP response with a JSON body."""
    return Response(code, headers or list(JSON), msgspec.json.encode(body))


def bad_request(message: str) -> StatusError:
    """Return the 400 for a malformed request."""
    return StatusError(400, "BadRequest", message)


def unavailable(message: str) -> StatusError:
    """Return the 503 for a request that the client should retry."""
    return StatusError(503, "ServiceUnavailable", message)


def not_found(group: str, plural: str, name: str) -> StatusError:
    """Return the 404 for a missing object."""
    details = {"name": name, "group": group, "kind": plural}
    return StatusError(404, "NotFound", f'{plural}.{group} "{name}" not found', details=details)


def no_such_path() -> StatusError:
    """Return the 404 for an unknown path."""
    return StatusError(404, "NotFound", "the server could not find the requested resource")


def wrong_method(allowed: Sequence[str]) -> StatusError:
    """Return the 405 for an unsupported verb."""
    message = "the server does not allow this method on the requested resource"
    return StatusError(
        405, "MethodNotAllowed", message, headers=[("Allow", ", ".join(sorted(allowed)))]
    )
