"""Converts between public and stored objects, which differ only in their API version.

The version appears in `apiVersion`, in managedFields, and in patches of either. Everything else
passes through unchanged, so a new field needs no new worker.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
import yaml

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json
from gpustack_delivery.worker.public_api.request_info import VERSION
from gpustack_delivery.worker.public_api.statuses import StatusError, bad_request

PUBLIC: Final = f"{GROUP}/{VERSION}"
STORED: Final = f"{GROUP}/{STORED_VERSION}"
JSON_PATCH: Final = "application/json-patch+json"
APPLY_PATCH: Final = "application/apply-patch+yaml"
_BINARY: Final = ("application/vnd.kubernetes.protobuf", "application/cbor")
_PATCHES: Final = ("application/merge-patch+json", JSON_PATCH, APPLY_PATCH)


class _PlainLoader(yaml.SafeLoader):
    """A YAML loader that rejects aliases, which allow a billion-laughs attack."""

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        """Parse one YAML node, and raise if it is an alias."""
        if self.check_event(yaml.AliasEvent):
            raise yaml.YAMLError("aliases are not accepted")
        return super().compose_node(parent, index)


def published(body: Json) -> Json:
    """Convert an object, a list or a Table to the public version."""
    body = _renamed(body, STORED, PUBLIC)
    if isinstance(body.get("items"), list):
        body["items"] = [_renamed(item, STORED, PUBLIC) for item in body["items"]]
    if isinstance(body.get("rows"), list):
        body["rows"] = [_published_row(row) for row in body["rows"]]
    return body


def _published_row(row: Json) -> Json:
    if not row.get("object"):
        return row
    return row | {"object": _renamed(row["object"], STORED, PUBLIC)}


def stored_object(raw: bytes, content_type: str) -> Json:
    """Decode a request's `v1` object, and convert it to the stored API version.

    Raises:
        StatusError: the body is not an object of the public version.
    """
    if media_type(content_type) not in {"application/json", "application/yaml", ""}:
        raise _unsupported("application/json, application/yaml")
    body = decode_body(raw)
    if not isinstance(body, dict):
        raise bad_request("the body must be an object")
    found = body.get("apiVersion", "")
    if found != PUBLIC:
        raise bad_request(
            f"the API version in the data ({found}) does not match the expected API version "
            f"({PUBLIC})"
        )
    return _renamed(body, PUBLIC, STORED)


def stored_patch(raw: bytes, content_type: str) -> Any:
    """Convert a patch to the stored version.

    Raises:
        StatusError: the patch is malformed, or of a type that custom resources do not support.
    """
    media = media_type(content_type)
    if media not in _PATCHES:
        raise _unsupported(", ".join(_PATCHES))
    body = decode_body(raw)
    if media == JSON_PATCH:
        if not isinstance(body, list) or not all(isinstance(step, dict) for step in body):
            raise bad_request("a JSON patch must be a list of operations")
        return [_step(step) for step in body]
    if not isinstance(body, dict):
        raise bad_request("the patch must be an object")
    if media == APPLY_PATCH and body.get("apiVersion") != PUBLIC:
        raise bad_request(f"an applied object must say apiVersion: {PUBLIC}")
    return _renamed(body, PUBLIC, STORED)


def delete_options(raw: bytes, content_type: str) -> bytes:
    """Re-encode a DELETE request's body as `v1` DeleteOptions, which every API group accepts.

    Raises:
        StatusError: the body is not DeleteOptions in JSON or YAML.
    """
    if not raw:
        return raw
    if media_type(content_type) in _BINARY:
        raise _unsupported("application/json, application/yaml")
    body = decode_body(raw)
    if not isinstance(body, dict):
        raise bad_request("the body of a deletion must be DeleteOptions")
    return msgspec.json.encode(body | {"apiVersion": "v1", "kind": "DeleteOptions"})


def _step(step: Json) -> Json:
    """Convert the API versions in one JSON patch operation from public to stored."""
    path = step.get("path", "")
    value = step.get("value")
    if not isinstance(path, str):
        raise bad_request("the path of a JSON patch operation must be a string")
    if path == "" and isinstance(value, dict):
        return step | {"value": _renamed(value, PUBLIC, STORED)}
    if path == "/metadata" and isinstance(value, dict):
        return step | {"value": _renamed({"metadata": value}, PUBLIC, STORED)["metadata"]}
    if path.startswith("/metadata/managedFields") and "value" in step:
        return step | {"value": _stored_managed_fields(value)}
    if path == "/apiVersion" and value == PUBLIC:
        return step | {"value": STORED}
    return step


def _renamed(body: Mapping[str, Any], before: str, after: str) -> Json:
    """Return a copy of an object with one apiVersion replaced, also in its managedFields."""
    found = dict(body)
    if found.get("apiVersion") == before:
        found["apiVersion"] = after
    metadata = found.get("metadata")
    if isinstance(metadata, dict) and isinstance(metadata.get("managedFields"), list):
        managers = [_renamed_manager(entry, before, after) for entry in metadata["managedFields"]]
        found["metadata"] = metadata | {"managedFields": managers}
    return found


def _renamed_manager(entry: Any, before: str, after: str) -> Any:
    if isinstance(entry, dict) and entry.get("apiVersion") == before:
        return entry | {"apiVersion": after}
    return entry


def _stored_managed_fields(value: Any) -> Any:
    """Convert managedFields, one entry or one of its values to the stored API version."""
    if isinstance(value, list):
        return [_stored_managed_fields(entry) for entry in value]
    if value == PUBLIC:
        return STORED
    return _renamed_manager(value, PUBLIC, STORED)


def media_type(content_type: str) -> str:
    """Return a Content-Type in lower case, without its parameters."""
    return content_type.partition(";")[0].strip().lower()


def decode_body(raw: bytes) -> Any:
    """Return a request's body, JSON or YAML.

    Raises:
        StatusError: it is neither.
    """
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return msgspec.json.decode(raw)
    try:
        body = yaml.load(raw, _PlainLoader)  # noqa: S506 - a SafeLoader
        # Rejects what JSON cannot express, such as a null key.
        return msgspec.json.decode(msgspec.json.encode(body))
    except Exception:  # noqa: BLE001 - PyYAML raises arbitrary errors for a bad date or tagged value
        raise bad_request("the body is neither JSON nor YAML") from None


def _unsupported(accepted: str) -> StatusError:
    message = (
        "the body of the request was in an unknown format - accepted media types include: "
        f"{accepted}"
    )
    return StatusError(415, "UnsupportedMediaType", message)
