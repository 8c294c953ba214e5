"""Walks, prunes and defaults objects by their structural schema."""

from collections.abc import Iterator
from typing import Any

from emulator.contracts import Json, copied

_TYPE_META = ("apiVersion", "kind", "metadata")
ABSENT: Any = object()
"""Stands for a value that has no counterpart in the old object. Unlike None, it is no JSON."""


def same(first: Any, second: Any) -> bool:
    """Return whether two JSON values are equal. Unlike in Python, true is not 1."""
    return bool(first == second) and isinstance(first, bool) == isinstance(second, bool)


def children(
    schema: Json, value: Any, old: Any = ABSENT
) -> Iterator[tuple[str | int, Json, Any, Any]]:
    """Yield the key, schema, value and old value of each field or item that has a schema.

    An item has an old value only in a list of type `map`, where it is the one with the same keys.
    """
    if isinstance(value, dict):
        properties = schema.get("properties", {})
        before = old if isinstance(old, dict) else {}
        for name, held in value.items():
            below = properties.get(name, schema.get("additionalProperties"))
            if isinstance(below, dict):
                yield name, below, held, before.get(name, ABSENT)
    elif isinstance(value, list) and isinstance(schema.get("items"), dict):
        names = schema.get("x-kubernetes-list-map-keys", ())
        known = {_key(item, names): item for item in old} if names and isinstance(old, list) else {}
        for index, item in enumerate(value):
            before = known.get(_key(item, names), ABSENT) if known else ABSENT
            yield index, schema["items"], item, before


def _key(item: Any, names: list[str]) -> str:
    return repr([item.get(name) for name in names] if isinstance(item, dict) else item)


def path_of(schema: Json, field: str, key: str | int) -> str:
    """Return the path of a child of `field`, in which a map's keys are written like indexes."""
    if key not in schema.get("properties", ()):
        return f"{field}[{key}]"
    return f"{field}.{key}".removeprefix(".")


def prune(schema: Json, object_: Json) -> list[str]:
    """Remove undeclared fields outside the root's metadata, and return their paths."""
    dropped: list[str] = []
    _prune_object(schema, object_, "", dropped, keep=_TYPE_META)
    return sorted(dropped)


def _prune(schema: Json, value: Any, path: str, dropped: list[str]) -> None:
    if isinstance(value, dict):
        keep: tuple[str, ...] = ()
        if schema.get("x-kubernetes-embedded-resource"):
            keep = _TYPE_META
        _prune_object(schema, value, path, dropped, keep)
    elif isinstance(value, list) and isinstance(schema.get("items"), dict):
        for index, element in enumerate(value):
            _prune(schema["items"], element, f"{path}[{index}]", dropped)


def _prune_object(
    schema: Json, value: Json, path: str, dropped: list[str], keep: tuple[str, ...]
) -> None:
    properties = schema.get("properties", {})
    additional = schema.get("additionalProperties")
    open_ = additional is True or schema.get("x-kubernetes-preserve-unknown-fields")
    for name in list(value):
        where = f"{path}.{name}" if path else name
        if name in keep:
            continue
        if name in properties:
            _prune(properties[name], value[name], where, dropped)
        elif isinstance(additional, dict):
            _prune(additional, value[name], where, dropped)
        elif not open_:
            del value[name]
            dropped.append(where)


def default(schema: Json, value: Any) -> None:
    """Fill in defaults. A null that is not allowed counts as absent, except in a list."""
    if isinstance(value, dict):
        for name, declared in schema.get("properties", {}).items():
            if "default" in declared and name not in value:
                value[name] = copied(declared["default"])
    for key, below, held, _ in list(children(schema, value)):
        if held is None and not below.get("nullable"):
            if "default" in below:
                value[key] = copied(below["default"])
            elif isinstance(value, dict):
                del value[key]
                continue
        if isinstance(value[key], dict | list):
            default(below, value[key])
