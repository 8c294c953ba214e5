"""Converts JSON to the protobuf that an API server sends: metadata, and a watch's Status."""

import json
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Final

from google.protobuf.wrappers_pb2 import BytesValue

from emulator.contracts import Json
from emulator.k8s_wire import schema

_FIELDS_OF: Final[Mapping[str, Callable[[Any], Json]]] = {
    "meta.v1.FieldsV1": lambda value: {"Raw": json.dumps(value).encode()},
    "meta.v1.Time": lambda value: {"seconds": int(datetime.fromisoformat(value).timestamp())},
}
"""Converters from JSON to protobuf fields, for metadata types with a special JSON form."""


def encode(object_: Json) -> bytes:
    """Encode a PartialObjectMetadata, a list of them, or a Status as a protobuf body."""
    api_version = object_["apiVersion"]
    kind = object_["kind"]
    message = schema.message_of(api_version, kind)
    if message is None:
        raise LookupError(f"{kind} of {api_version} has no protobuf form")
    envelope = {"apiVersion": api_version, "kind": kind, "Raw": _serialized(message, object_)}
    return schema.MAGIC + _serialized(schema.ENVELOPE, envelope)


def encode_event(type_: str, object_: Json) -> bytes:
    """Encode a watch event as protobuf, prefixed with its length."""
    content = _serialized("meta.v1.WatchEvent", {"type": type_, "object": {"Raw": encode(object_)}})
    return len(content).to_bytes(4, "big") + content


def openapi_v2_document(title: str, version: str) -> bytes:
    """Return an OpenAPI v2 document without paths and definitions, as protobuf."""
    info = _delimited(1, title.encode()) + _delimited(2, version.encode())
    return _delimited(1, b"2.0") + _delimited(2, info)


def _delimited(number: int, content: bytes) -> bytes:
    """Encode a length-delimited field by replacing the field number of a BytesValue."""
    return bytes([number << 3 | 2]) + BytesValue(value=content).SerializeToString()[1:]


def _serialized(message: str, object_: Json) -> bytes:
    content: bytes = schema.message_class(message)(**_value(message, object_)).SerializeToString()
    return content


def _value(type_: str, value: Any) -> Any:
    """Return a value in the form that the constructor of a protobuf message takes."""
    family, _, element = type_.partition(":")
    match family:
        case "list":
            return [_value(element, item) for item in value]
        case "map":
            return [{"key": k.encode(), "value": _value(element, v)} for k, v in value.items()]
        case "string":
            return value.encode()
        case "bool" | "bytes" | "float64" | "int32" | "int64":
            return value
    members = value
    if type_ in _FIELDS_OF:
        members = _FIELDS_OF[type_](value)
    arguments = {}
    for field in schema.fields(type_).values():
        if field.form == "inline":
            content = members
        else:
            content = members.get(field.name)
        if content is not None:
            arguments[field.attribute] = _value(field.type, content)
    return arguments
