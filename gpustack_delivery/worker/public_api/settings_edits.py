"""Parses an edit of a Setting: an update, a merge patch or a server-side apply.

Only `spec.value` is writable, so these and a strategic merge patch are equivalent. Field ownership
is not tracked, so applies never conflict.
"""

from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.httpd import Request
from gpustack_delivery.worker.public_api import request_info
from gpustack_delivery.worker.public_api.request_info import RequestInfo
from gpustack_delivery.worker.public_api.rewriting import APPLY_PATCH, decode_body, media_type
from gpustack_delivery.worker.public_api.settings_store import Edit
from gpustack_delivery.worker.public_api.statuses import StatusError, bad_request

_RESOURCE: Final = request_info.SETTINGS
_PATCHES: Final = (
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    APPLY_PATCH,
)
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_FIELDS: Final = frozenset({"apiVersion", "kind", "metadata", "spec", "status"})


def read_edit(info: RequestInfo, request: Request) -> tuple[Edit | None, list[str]]:
    """Parse an update or a patch; return the edit, if it has one, and warnings for the client.

    Raises:
        StatusError: the body is malformed, names another Setting, or has an unknown field under
            strict validation.
    """
    media = media_type(request.headers.get("Content-Type") or "")
    accepted = _PATCHES if info.verb == "patch" else ("application/json",)
    if media not in accepted and (media or info.verb == "patch"):
        message = f"accepted media types for this edit: {', '.join(accepted)}"
        raise StatusError(415, "UnsupportedMediaType", message)
    body = decode_body(request.body)
    try:
        wanted = msgspec.convert(body, type=_EditBody)
    except msgspec.ValidationError as error:
        message = f"the edit is not a Setting: {error}"
        if "spec.value" in str(error):  # msgspec names the field only in its message
            message += "; write every value in quotes, as text"
        raise bad_request(message) from None
    warnings = _unknown(body, info)
    version = wanted.apiVersion
    name = wanted.metadata.name
    if version not in {"", _RESOURCE.api_version} or name not in {"", info.name}:
        message = f"the edit must be of {_RESOURCE.api_version} and of the Setting {info.name}"
        raise bad_request(message)
    if info.verb == "patch" and wanted.spec.value is msgspec.UNSET:
        if _LAST_APPLIED in (wanted.metadata.annotations or {}) and not warnings:
            return None, []  # a client-side apply of the stored value
        message = "a patch of a Setting must have spec.value: a text, or null for the default"
        raise bad_request(message)
    value = wanted.spec.value
    if value is msgspec.UNSET:
        value = None
    dry_run = bool(info.parameter("dryRun"))
    return Edit(info.name, value, wanted.metadata.resourceVersion, dry_run), warnings


def _unknown(body: Json, info: RequestInfo) -> list[str]:
    """Return a warning for each unknown field.

    Raises:
        StatusError: there is an unknown field, and the client asked for strict validation.
    """
    unknown = [name for name in body if name not in _FIELDS]
    unknown += [f"spec.{name}" for name in body.get("spec") or () if name != "value"]
    found = [f'unknown field "{name}"' for name in unknown]
    mode = info.parameter("fieldValidation")
    if found and mode == "Strict":
        raise bad_request(f"strict decoding error: {', '.join(found)}")
    if mode == "Ignore":
        return []
    return found


class _Metadata(msgspec.Struct):
    """The `metadata` in the body of a Setting's update or patch."""

    name: str = ""
    annotations: Json | None = None
    resourceVersion: str = ""  # noqa: N815 - the wire's name


class _Spec(msgspec.Struct):
    """The writable part of a Setting."""

    value: str | msgspec.UnsetType | None = msgspec.UNSET


class _EditBody(msgspec.Struct):
    """The body of a request that updates or patches a Setting."""

    apiVersion: str = ""  # noqa: N815 - the wire's name
    metadata: _Metadata = msgspec.field(default_factory=_Metadata)
    spec: _Spec = msgspec.field(default_factory=_Spec)
