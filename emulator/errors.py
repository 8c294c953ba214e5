"""Status errors, worded like the real server's.

NotFound, AlreadyExists and Conflict name the plural resource, Invalid names the kind.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from emulator.contracts import Access, Json, Resource

INCOMPLETE = (
    "some validation rules were not checked because the object was invalid; "
    "correct the existing errors to complete validation"
)
MISTAKE_OR_GAP = "this is either a mistake or not emulated, so try it on a real API server"
"""The end of an error about a CEL expression or regex that a real server might accept.

It makes `ApiError.is_gap` true.
"""


class ApiError(Exception):
    """An error response of the API server, which holds its Status object.

    `retry_after_seconds` becomes the Retry-After header. With `plain` the server sends the text
    `404 page not found` instead of the Status.
    """

    def __init__(
        self,
        status: Json,
        *,
        retry_after_seconds: int = 0,
        warnings: Sequence[str] = (),
        plain: bool = False,
    ) -> None:
        super().__init__(status.get("message", ""))
        self.status = status
        self.retry_after_seconds = retry_after_seconds
        self.warnings = tuple(warnings)
        self.plain = plain

    @property
    def code(self) -> int:
        return int(self.status.get("code", 500))

    @property
    def reason(self) -> str:
        """Return the Status reason, such as NotFound; empty when the server gave none."""
        return str(self.status.get("reason", ""))

    @property
    def message(self) -> str:
        return str(self.status.get("message", ""))

    @property
    def is_gap(self) -> bool:
        """Return whether the error may come from a feature that the emulator lacks."""
        return self.code == 501 or "not emulated" in self.message


@dataclass(frozen=True, slots=True)
class Cause:
    """One field error."""

    field: str
    reason: str
    message: str

    def sentence(self) -> str:
        """Return the cause as the Status message lists it."""
        return f"{self.field}: {self.message}"

    def to_wire(self) -> Json:
        """Return the cause as details.causes lists it."""
        return {"reason": self.reason, "message": self.message, "field": self.field}


def shown(value: Any) -> str:
    """Return a value as the server prints it inside a message."""
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def required(field: str, detail: str = "") -> Cause:
    message = "Required value"
    if detail:
        message += f": {detail}"
    return Cause(field, "FieldValueRequired", message)


def invalid_value(field: str, value: Any, detail: str) -> Cause:
    return Cause(field, "FieldValueInvalid", f"Invalid value: {shown(value)}: {detail}")


def not_supported(field: str, value: Any, allowed: Sequence[str]) -> Cause:
    listed = ", ".join(shown(one) for one in allowed)
    return Cause(
        field,
        "FieldValueNotSupported",
        f"Unsupported value: {shown(value)}: supported values: {listed}",
    )


def type_invalid(field: str, kind: str, detail: str) -> Cause:
    return Cause(field, "FieldValueTypeInvalid", f"Invalid value: {shown(kind)}: {detail}")


def refused_field(field: str, detail: str) -> Cause:
    return Cause(field, "FieldValueForbidden", f"Forbidden: {detail}")


def duplicate(field: str, value: Any) -> Cause:
    return Cause(field, "FieldValueDuplicate", f"Duplicate value: {shown(value)}")


def failure(code: int, reason: str, message: str, details: Json | None = None) -> ApiError:
    """Build an ApiError. Its Status omits an empty reason and details that are None."""
    status: Json = {
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
    }
    if reason:
        status["reason"] = reason
    if details is not None:
        status["details"] = details
    status["code"] = code
    return ApiError(status)


def details_of(group: str, kind: str, name: str = "") -> Json:
    """Return the `details` of a Status about an object, leaving out empty parts."""
    parts = {"name": name, "group": group, "kind": kind}
    return {key: value for key, value in parts.items() if value}


def _named(resource: Resource, name: str) -> str:
    return f"{resource.qualified} {shown(name)}"


def not_found(resource: Resource, name: str) -> ApiError:
    """404: there is no such object."""
    details = details_of(resource.group, resource.plural, name)
    return failure(404, "NotFound", f"{_named(resource, name)} not found", details)


def not_served(*, plain: bool) -> ApiError:
    """404: there is no such resource, group or version."""
    error = failure(404, "NotFound", "the server could not find the requested resource", {})
    error.plain = plain
    return error


def already_exists(resource: Resource, name: str) -> ApiError:
    """409: the name is taken."""
    details = details_of(resource.group, resource.plural, name)
    return failure(409, "AlreadyExists", f"{_named(resource, name)} already exists", details)


def _qualified(name: str, group: str) -> str:
    """Return `name.group`, or only the name in the core group."""
    return f"{name}.{group}" if group else name


def conflict(group: str, kind: str, name: str, text: str) -> ApiError:
    """409: a conflict. `kind` is a plural, or a Kind for preconditions."""
    qualified = _qualified(kind, group)
    message = f"Operation cannot be fulfilled on {qualified} {shown(name)}: {text}"
    return failure(409, "Conflict", message, details_of(group, kind, name))


def modified(resource: Resource, name: str) -> ApiError:
    """409: the resourceVersion is stale."""
    text = (
        "the object has been modified; please apply your changes to the latest version and try "
        "again"
    )
    return conflict(resource.group, resource.plural, name, text)


def invalid(group: str, kind: str, name: str, causes: Sequence[Cause]) -> ApiError:
    """422: validation failed."""
    sentences = list(dict.fromkeys(cause.sentence() for cause in causes))
    listed = ", ".join(sentences)
    if len(sentences) != 1:
        listed = f"[{listed}]"
    qualified = _qualified(kind, group)
    details = details_of(group, kind, name) | {"causes": [cause.to_wire() for cause in causes]}
    return failure(422, "Invalid", f"{qualified} {shown(name)} is invalid: {listed}", details)


def bad_request(message: str) -> ApiError:
    """400: the request itself is wrong."""
    return failure(400, "BadRequest", message)


def forbidden(resource: Resource, name: str, text: str, causes: Sequence[Json] = ()) -> ApiError:
    """403 from admission."""
    details = details_of(resource.group, resource.plural, name)
    if causes:
        details["causes"] = list(causes)
    if name:
        subject = _named(resource, name)
    else:
        subject = resource.qualified
    return failure(403, "Forbidden", f"{subject} is forbidden: {text}", details)


def access_denied(access: Access, reason: str = "") -> ApiError:
    """403 from authorization."""
    user = f"User {shown(access.caller.name)} cannot {access.verb}"
    tail = f": {reason}" if reason else ""
    if access.path:
        return failure(403, "Forbidden", f"forbidden: {user} path {shown(access.path)}{tail}", {})
    subject = _qualified(access.plural, access.group)
    if access.name:
        subject += f" {shown(access.name)}"
    resource = access.plural
    if access.subresource:
        resource += f"/{access.subresource}"
    if access.namespace:
        scope = f"in the namespace {shown(access.namespace)}"
    else:
        scope = "at the cluster scope"
    message = (
        f"{subject} is forbidden: {user} resource {shown(resource)} in API group "
        f"{shown(access.group)} {scope}{tail}"
    )
    return failure(403, "Forbidden", message, details_of(access.group, access.plural, access.name))


def unauthorized() -> ApiError:
    """401: the credential is not accepted."""
    return failure(401, "Unauthorized", "Unauthorized")


def not_allowed(resource: Resource, verb: str) -> ApiError:
    """405: the resource has no such verb."""
    message = f"{verb} is not supported on resources of kind {shown(resource.qualified)}"
    return failure(405, "MethodNotAllowed", message, details_of(resource.group, resource.plural))


def not_emulated(what: str) -> ApiError:
    """501: a feature of the real server that is not emulated."""
    return failure(501, "NotImplemented", f"the emulator does not implement {what}", {})


def expired(message: str) -> ApiError:
    """410: the resourceVersion has been compacted."""
    return failure(410, "Expired", message)


def version_ahead(requested: int, current: int) -> ApiError:
    """504: the resourceVersion is in the future."""
    cause = {"reason": "ResourceVersionTooLarge", "message": "Too large resource version"}
    message = f"Timeout: Too large resource version: {requested}, current: {current}"
    error = failure(504, "Timeout", message, {"causes": [cause], "retryAfterSeconds": 1})
    error.retry_after_seconds = 1
    return error


def internal(message: str) -> ApiError:
    """500 without a reason, like a storage error."""
    return failure(500, "", message)


def unparsable_version(field: str, value: str) -> ApiError:
    """500: a resourceVersion is not a number. `field` is empty for writes."""
    text = f"strconv.ParseUint: parsing {shown(value)}: invalid syntax"
    if field:
        text = f"{field}: Invalid value: {shown(value)}: {text}"
    return internal(text)
