"""Converts a protobuf body to the JSON that a Go client would have sent for the same object.

Members that would be null are left out. So are fields of a newer Kubernetes version than the
schema's, which a real server ignores too.
"""

import base64
import json
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from google.protobuf.message import DecodeError

from emulator.contracts import Json
from emulator.errors import bad_request, failure
from emulator.k8s_wire import schema

MEDIA_TYPE: Final = "application/vnd.kubernetes.protobuf"


def decode(body: bytes) -> Json:
    """Return the object that a protobuf body holds, apiVersion and kind included.

    Raises:
        ApiError: 400 for a body that is not Kubernetes protobuf, 415 for a kind that is not built
            in.
    """
    if not body.startswith(schema.MAGIC):
        raise bad_request("the body is not Kubernetes protobuf: it does not start with k8s\\x00")
    try:
        envelope = _parse(schema.ENVELOPE, body[len(schema.MAGIC) :])
        api_version = envelope.get("apiVersion", "")
        kind = envelope.get("kind", "")
        message = schema.message_of(api_version, kind)
        if message is None:
            text = f"{kind!r} of {api_version!r} is not a built-in kind, so it must be sent as JSON"
            raise failure(415, "UnsupportedMediaType", text)
        content = _parse(message, base64.b64decode(envelope.get("Raw", "")))
    except (DecodeError, OverflowError, OSError, ValueError) as error:
        raise bad_request(f"the body is not Kubernetes protobuf: {error}") from None
    return {"apiVersion": api_version, "kind": kind, **content}


def _parse(message: str, content: bytes) -> Json:
    found: Json = _message(message, schema.message_class(message).FromString(content))
    return found


def _value(type_: str, value: Any) -> Any:
    family, _, element = type_.partition(":")
    match family:
        case "list":
            return [_value(element, item) for item in value]
        case "map":
            return {_value("string", entry.key): _value(element, entry.value) for entry in value}
        case "string":
            return value.decode("utf-8", "replace")
        case "bytes":
            return base64.b64encode(value).decode()
        case "bool" | "float64" | "int32" | "int64":
            if family == "float64" and value.is_integer():
                value = int(value)
            return value
        case _:
            return _message(type_, value)


def _message(name: str, message: Any) -> Any:
    fields = schema.fields(name)
    found: Json = {}
    for descriptor, value in message.ListFields():
        field = fields[descriptor.number]
        content = _value(field.type, value)
        if field.form == "whole":
            return content
        if field.form == "inline":
            found.update(content)
        elif content is not None and (content or field.form != "omitempty"):
            found[field.name] = content
    if name in _OWN_JSON:
        return _OWN_JSON[name](found)
    return found


def _time(parts: Json, fraction: str = "") -> str | None:
    """Return a time as JSON writes it. Go's zero time has no fields, and is null."""
    if not parts:
        return None
    moment = datetime.fromtimestamp(parts.get("seconds", 0), UTC)
    return f"{moment.year:04}-{moment:%m-%dT%H:%M:%S}{fraction}Z"


def _document(parts: Json) -> Any:
    """Return the JSON document that a message carries as its only field."""
    raw = base64.b64decode(next(iter(parts.values()), ""))
    return json.loads(raw) if raw else None


def _int_or_string(parts: Json) -> Any:
    if parts.get("Type"):
        return parts.get("StrVal", "")
    return parts.get("IntVal", 0)


_OWN_JSON: Final[Mapping[str, Callable[[Json], Any]]] = {
    "apiextensions.v1.JSON": _document,
    "apiextensions.v1.JSONSchemaPropsOrArray": lambda m: m.get("JSONSchemas", m.get("Schema")),
    "apiextensions.v1.JSONSchemaPropsOrBool": lambda m: m.get("Schema", m.get("Allows", False)),
    "apiextensions.v1.JSONSchemaPropsOrStringArray": lambda m: m.get("Property", m.get("Schema")),
    "intstr.IntOrString": _int_or_string,
    "meta.v1.FieldsV1": _document,
    "meta.v1.MicroTime": lambda m: _time(m, f".{m.get('nanos', 0) // 1000:06}"),
    "meta.v1.Time": _time,
    "resource.Quantity": lambda m: m.get("string", "0"),
    "runtime.RawExtension": _document,
}
"""Converters to JSON for protobuf messages with a special JSON form, such as Time."""
