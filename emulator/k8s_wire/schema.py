"""Kubernetes' protobuf schema, which is loaded when the first request needs it.

`make kubernetes-schema` generates `schema.json` from Kubernetes' Go types. Their `.proto` files
would not be enough, because they do not say what a field is called in JSON or when it is left out.
"""

import json
import threading
from collections.abc import Mapping
from functools import cache
from importlib import resources
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

MAGIC: Final = b"k8s\x00"
"""The first bytes of every Kubernetes protobuf body. An `ENVELOPE` message follows them."""
ENVELOPE: Final = "runtime.Unknown"

_SCALARS: Final = {
    "bool": FieldDescriptorProto.TYPE_BOOL,
    "bytes": FieldDescriptorProto.TYPE_BYTES,
    "float64": FieldDescriptorProto.TYPE_DOUBLE,
    "int32": FieldDescriptorProto.TYPE_INT32,
    "int64": FieldDescriptorProto.TYPE_INT64,
    "string": FieldDescriptorProto.TYPE_BYTES,  # A string of Go need not be valid UTF-8.
}
_classes_lock: Final = threading.Lock()


class Field(NamedTuple):
    """One field of a message.

    Attributes:
        name: its name in JSON.
        type: a scalar type or the name of a message, after `list:` or `map:` if it is repeated.
        form: `omitempty` if JSON leaves out its zero value, `inline` if its members belong to the
            surrounding object, `whole` if it stands for the whole message, and otherwise empty.
    """

    number: int
    name: str
    type: str
    form: str

    @property
    def attribute(self) -> str:
        """Return the field's attribute name in protobuf, which forbids names such as `$ref`."""
        return f"field{self.number}"


def message_of(api_version: str, kind: str) -> str | None:
    """Return the name of a kind's message, or None if the kind is not built in."""
    if kind == "DeleteOptions":  # Clients send it in the group of the object that they delete.
        api_version = "meta.k8s.io/v1"
    found: str | None = _table()["kinds"].get(f"{api_version}/{kind}")
    return found


@cache
def fields(message: str) -> Mapping[int, Field]:
    """Return the fields of a message by their numbers."""
    return {row[0]: Field(*row) for row in _table()["messages"][message]}


def message_class(message: str) -> Any:
    """Return the protobuf class of a message. Its maps are lists of `key` and `value`."""
    with _classes_lock:  # Two first calls would create two sets, of which the cache keeps one.
        return _classes()[_identifier(message)]


@cache
def _table() -> Mapping[str, Any]:
    file = resources.files(__package__) / "schema.json"
    table: Mapping[str, Any] = json.loads(file.read_text("utf-8"))
    return table


@cache
def _classes() -> Mapping[str, Any]:
    """Create the classes of all messages, and keep them for the life of the process.

    protobuf holds the class of a nested message only weakly. If one thread's garbage collection
    destroys that class while another thread reads such a message, the process crashes.
    """
    file = FileDescriptorProto(name="kubernetes.proto")
    maps: set[str] = set()
    for message in _table()["messages"]:
        declared = fields(message).values()
        described = [_descriptor(field.number, field.attribute, field.type) for field in declared]
        file.message_type.add(name=_identifier(message), field=described)
        maps.update(field.type for field in declared if field.type.startswith("map:"))
    for type_ in maps:
        entry = (_descriptor(1, "key", "string"), _descriptor(2, "value", type_[len("map:") :]))
        file.message_type.add(name=_identifier(type_), field=entry)
    added = DescriptorPool().AddSerializedFile(file.SerializeToString())
    return {name: GetMessageClass(each) for name, each in added.message_types_by_name.items()}


def _descriptor(number: int, name: str, type_: str) -> FieldDescriptorProto:
    field = FieldDescriptorProto(number=number, name=name)
    if ":" in type_:
        field.label = field.LABEL_REPEATED
    else:
        field.label = field.LABEL_OPTIONAL
    element = type_.removeprefix("list:")
    if element in _SCALARS:
        field.type = _SCALARS[element]
    else:
        field.type = field.TYPE_MESSAGE
        field.type_name = f".{_identifier(element)}"
    return field


def _identifier(type_: str) -> str:
    return type_.replace(".", "_").replace(":", "_")
