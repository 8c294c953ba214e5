"""Decodes built-in kinds like Go's JSON decoder.

Unknown fields are dropped and complained about, values of a wrong type refuse the whole body,
times, bytes and quantities are checked and brought to their canonical form, null and empty lists
vanish. The table of classes, `types.json`, holds the names and types of all fields;
`tests/emulator/type_table.py` generates it.
"""

import base64
import binascii
import json
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import cache
from importlib import resources
from typing import Any

from emulator.contracts import Json

_SIMPLE = {
    "str": (str, "string"),
    "bool": (bool, "bool"),
    "int": (int, "int32"),
    "float": (float, "float64"),
}
_ZEROS: Mapping[str, Any] = {
    "str": "",
    "bytes": "",
    "bool": False,
    "int": 0,
    "float": 0,
    "quantity": "0",
    **dict.fromkeys(("any", "list", "map", "micro", "time")),
}
"""What a null in a list or a map becomes: Go's zero value, as JSON. That of a class is `{}`."""
_QUANTITY = re.compile(r"^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$")
_BASE64 = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/")
_LAYOUT = "2006-01-02T15:04:05"


class UndecodableError(Exception):
    """A field has a value of the wrong type. The message is that of Go's decoder."""


@cache
def _table() -> Mapping[str, Any]:
    table: Mapping[str, Any] = json.loads(
        (resources.files(__package__) / "types.json").read_text("utf-8")
    )
    return table


@cache
def fields(class_name: str) -> Mapping[str, str]:
    """Return the type of each field of an API type such as V1Pod, from `types.json`."""
    return {name: type_.rstrip("!") for name, type_ in _table()["types"][class_name].items()}


@cache
def required(class_name: str) -> frozenset[str]:
    """Return the required fields of an API type such as V1Pod."""
    return frozenset(
        name for name, type_ in _table()["types"][class_name].items() if type_.endswith("!")
    )


def class_of(api_version: str, kind: str) -> str | None:
    """Return a built-in kind's type name in `types.json`, such as V1Pod, or None."""
    found: str | None = _table()["kinds"].get(f"{api_version}/{kind}")
    return found


def decode(class_name: str, value: Json) -> tuple[Json, list[str]]:
    """Return a normalized body without unknown fields, and a message for each such field.

    Raises:
        UndecodableError: a value has a type that its field cannot take.
    """
    field_errors: list[str] = []
    return _object(class_name, value, "", field_errors), field_errors


def _object(class_name: str, value: Json, path: str, field_errors: list[str]) -> Json:
    types = fields(class_name)
    needed = required(class_name)
    cleaned: Json = {}
    for name, given in value.items():
        where = f"{path}.{name}" if path else name
        type_ = types.get(name)
        if type_ is None:
            field_errors.append(f'unknown field "{where}"')
            continue
        if given is None:
            continue
        result = _value(type_, given, (class_name, where), field_errors)
        if name in needed or not _is_omitted(class_name, type_, result):
            cleaned[name] = result
    return cleaned


def _is_omitted(class_name: str, type_: str, value: Any) -> bool:
    if type_.startswith(("list:", "map:")):
        return not value
    return value == "" and (class_name == "V1ObjectMeta" or type_ in ("time", "micro"))


def _value(type_: str, value: Any, at: tuple[str, str], field_errors: list[str]) -> Any:
    """Type-check and normalize a field's value; `at` is the enclosing API type and the path."""
    family, _, element = type_.partition(":")
    if value is None:
        value = _ZEROS.get(family, {})
    if value is None or family == "any":
        return value
    match family:
        case "list":
            if not isinstance(value, list):
                raise _mismatch(value, at, f"[]{_go_type(element)}")
            return [
                _value(element, one, (at[0], f"{at[1]}[{index}]"), field_errors)
                for index, one in enumerate(value)
            ]
        case "map":
            if not isinstance(value, dict):
                raise _mismatch(value, at, f"map[string]{_go_type(element)}")
            return _map(element, value, at, field_errors)
        case "time" | "micro" | "bytes" | "quantity":
            return _special(family, value, at)
        case "str" | "bool" | "int" | "float":
            return _scalar(family, value, at)
        case _:
            if not isinstance(value, dict):
                raise _mismatch(value, at, _go_type(type_))
            return _object(type_, value, at[1], field_errors)


def _map(element: str, value: Json, at: tuple[str, str], field_errors: list[str]) -> Json:
    """Decode each value of a map as the type `element`.

    An error's field path includes the map key only if `element` is an object type.
    """
    class_name, path = at
    holds_objects = element[0].isupper()
    cleaned = {}
    for key, one in value.items():
        where = f"{path}.{key}" if holds_objects else path
        cleaned[key] = _value(element, one, (class_name, where), field_errors)
    return cleaned


def _scalar(family: str, value: Any, at: tuple[str, str]) -> Any:
    python, go = _SIMPLE[family]
    if family == "float" and isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, python) and (python is bool or not isinstance(value, bool)):
        return value
    raise _mismatch(value, at, go)


def _special(family: str, value: Any, at: tuple[str, str]) -> Any:
    if family == "quantity":
        if isinstance(value, int | float) and not isinstance(value, bool):
            return str(value)
        if not isinstance(value, str) or not _QUANTITY.match(value):
            raise UndecodableError(
                f"quantities must match the regular expression '{_QUANTITY.pattern}'"
            )
        return value
    if not isinstance(value, str):
        raise _mismatch(value, at, "string")
    if family == "bytes":
        return _checked_base64(value)
    if not value:
        return ""
    return normalize_time(value, micro=family == "micro")


def _checked_base64(value: str) -> str:
    raw = value.encode()
    try:
        base64.b64decode(raw, validate=True)
    except binascii.Error:
        wrong = _first_invalid_base64(raw.rstrip(b"="))
        raise UndecodableError(f"illegal base64 data at input byte {wrong}") from None
    return value


def _first_invalid_base64(data: bytes) -> int:
    """Return the index of the first byte outside the alphabet, or the length if there is none."""
    for index, byte in enumerate(data):
        if byte not in _BASE64:
            return index
    return len(data)


def normalize_time(value: str, *, micro: bool = False) -> str:
    """Return an RFC 3339 time in UTC, to the second or the microsecond.

    Raises:
        UndecodableError: the time is invalid; the message is that of Go's parser.
    """
    if micro:
        layout = f"{_LAYOUT}.000000Z07:00"
        precision = "microseconds"
    else:
        layout = f"{_LAYOUT}Z07:00"
        precision = "seconds"
    found = re.match(r"(\d{4}-\d\d-\d\d[Tt]\d\d:\d\d:\d\d)(\.\d+)?([Zz]|[+-]\d\d:\d\d)$", value)
    if found is None:
        if re.match(r"\d{4}", value):
            raise _bad_time(value, layout, value[4:], "-")
        raise _bad_time(value, layout, value, "2006")
    if micro and not re.fullmatch(r"\.\d{6}", found[2] or ""):
        raise _bad_time(value, layout, (found[2] or "") + found[3], ".000000")
    try:
        parsed = datetime.fromisoformat(value.upper()).astimezone(UTC)
    except ValueError:
        raise _bad_time(value, layout, value, "2006") from None
    return parsed.isoformat(timespec=precision).replace("+00:00", "Z")


def _bad_time(value: str, layout: str, rest: str, piece: str) -> UndecodableError:
    return UndecodableError(
        f'parsing time "{value}" as "{layout}": cannot parse "{rest}" as "{piece}"'
    )


def _go_type(type_: str) -> str:
    if type_ in _SIMPLE:
        return _SIMPLE[type_][1]
    if type_[0].isupper():
        return f"v1.{_base_name(type_)}"
    return "string"


def _base_name(class_name: str) -> str:
    return re.sub(r"^(Core|Events|Rbac|Storage|Authentication|Discovery)?V\d+", "", class_name)


def _mismatch(value: Any, at: tuple[str, str], go_type: str) -> UndecodableError:
    names = {bool: "bool", int: "number", float: f"number {value}", str: "string", list: "array"}
    found = names.get(type(value), "object")
    field = re.sub(r"\[\d+\]", "", at[1])
    return UndecodableError(
        f"json: cannot unmarshal {found} into Go struct field {_base_name(at[0])}.{field} of type "
        f"{go_type}"
    )
