"""Merge shapes: whether a value is atomic, a map, a keyed list or a set.

`root_shape` derives them from a CRD's schema or from the tables of built-in kinds.
"""

from typing import Any

from emulator.contracts import Json
from emulator.kinds import typed
from emulator.patches import builtin

LEAF = "leaf"
MAP = "map"
KEYED = "keyed"
SET = "set"


class BuiltinShape:
    """How server-side apply merges a field of a built-in kind, or of metadata.

    `kind` is its type in the type table, "" if unknown. Its name and its parent's select list keys.
    """

    __slots__ = ("_kind", "_name", "_parent")

    def __init__(self, name: str = "", parent: str = "", kind: str = "") -> None:
        self._name = name
        self._parent = parent
        self._kind = kind

    def form(self, value: Any) -> str:
        """Return how a value of this field merges: LEAF (atomic), MAP, KEYED (list) or SET."""
        if isinstance(value, dict):
            if self._name in builtin.LEAVES:
                return LEAF
            return MAP
        if isinstance(value, list):
            if self.keys() and all(isinstance(item, dict) for item in value):
                return KEYED
            if self._name in builtin.SET_LISTS:
                return SET
            return LEAF
        return LEAF

    def member(self, name: str) -> MergeShape | None:
        """Return the shape of a map's member; None when the schema has no such member."""
        if self._kind.startswith("map:"):
            return BuiltinShape(name, self._name, self._kind.removeprefix("map:"))
        if not self._is_class():
            return BuiltinShape(name, self._name)
        kind = typed.fields(self._kind).get(name)
        if kind is None:
            return None
        return BuiltinShape(name, self._name, kind)

    def declares(self, name: str) -> bool:
        """Return whether a member is a declared field, rather than a key that the writer chose."""
        return not self._kind.startswith("map:")

    def element(self) -> MergeShape:
        """Return the shape of a list's items."""
        return BuiltinShape(self._name, self._parent, self._kind.removeprefix("list:"))

    def keys(self) -> tuple[str, ...]:
        """Return the fields that identify an item of this list; () if it has no merge keys."""
        return builtin.list_keys(self._name, self._parent)

    def key_default(self, name: str) -> Any:
        """Return the default value of a merge key that a list item omits."""
        return builtin.KEY_DEFAULTS.get(name)

    def type_error(self, value: Any) -> str:
        """Return the type error of a value, or ""."""
        form = self._kind.partition(":")[0]
        fallback = "object" if self._is_class() else ""
        return _mismatch(_JSON_TYPES.get(form, fallback), value)

    def _is_class(self) -> bool:
        return self._kind[:1].isupper()


class SchemalessShape(BuiltinShape):
    """How a field without a schema merges: maps by member, and everything else atomically."""

    __slots__ = ()

    def form(self, value: Any) -> str:
        if isinstance(value, dict):
            return MAP
        return LEAF

    def member(self, name: str) -> MergeShape | None:
        return self

    def declares(self, name: str) -> bool:
        return False

    def element(self) -> MergeShape:
        return self


type MergeShape = "BuiltinShape | SchemaShape"
"""How the values of one field merge."""

_DEDUCED = SchemalessShape()
_METADATA = BuiltinShape("metadata", "", "V1ObjectMeta")
_JSON_TYPES = {
    "bool": "boolean",
    "float": "number",
    "int": "integer",
    "list": "array",
    "map": "object",
    "str": "string",
}
_SCALAR_TYPES: dict[str, tuple[type, ...]] = {
    "string": (str,),
    "boolean": (bool,),
    "integer": (int, float),
    "number": (int, float),
}
_GO_TYPES: dict[type, str] = {
    str: "string",
    bool: "bool",
    int: "int64",
    float: "float64",
    dict: "map[string]interface {}",
    list: "[]interface {}",
}


class SchemaShape:
    """How server-side apply merges a field that a CRD's schema describes."""

    __slots__ = ("_members", "_object", "_schema")

    def __init__(self, schema: Json, *, is_object: bool = False) -> None:
        """`is_object` marks a whole Kubernetes object, whose metadata no schema describes."""
        self._schema = schema
        self._object = is_object or bool(schema.get("x-kubernetes-embedded-resource"))
        self._members: dict[str, MergeShape | None] = {}

    def form(self, value: Any) -> str:
        schema = self._schema
        if isinstance(value, dict):
            if schema.get("x-kubernetes-map-type") == "atomic":
                return LEAF
            return MAP
        if isinstance(value, list):
            return {"map": KEYED, "set": SET}.get(schema.get("x-kubernetes-list-type", ""), LEAF)
        return LEAF

    def member(self, name: str) -> MergeShape | None:
        if name not in self._members:
            self._members[name] = self._member(name)
        return self._members[name]

    def _member(self, name: str) -> MergeShape | None:
        if self._object and name in {"apiVersion", "kind", "metadata"}:
            if name == "metadata":
                return _METADATA
            return _DEDUCED
        properties = self._schema.get("properties") or {}
        if name in properties:
            return SchemaShape(properties[name])
        additional = self._schema.get("additionalProperties")
        if isinstance(additional, dict):
            return SchemaShape(additional)
        if additional or self._schema.get("x-kubernetes-preserve-unknown-fields"):
            return _DEDUCED
        return None

    def declares(self, name: str) -> bool:
        return self._object or name in (self._schema.get("properties") or {})

    def element(self) -> MergeShape:
        return SchemaShape(
            self._schema.get("items") or {"x-kubernetes-preserve-unknown-fields": True}
        )

    def keys(self) -> tuple[str, ...]:
        return tuple(self._schema.get("x-kubernetes-list-map-keys") or ())

    def key_default(self, name: str) -> Any:
        item = self._schema.get("items") or {}
        return ((item.get("properties") or {}).get(name) or {}).get("default")

    def type_error(self, value: Any) -> str:
        if self._schema.get("x-kubernetes-int-or-string"):
            return ""
        return _mismatch(self._schema.get("type") or "", value)


def _mismatch(kind: str, value: Any) -> str:
    """Return the error for a value that does not have a JSON schema type, or ""."""
    if value is None or not kind or _has_type(kind, value):
        return ""
    if kind == "object":
        return f"expected map, got &{{{value}}}"
    if kind == "array":
        return f"expected list, got &{{{value}}}"
    if kind == "string":
        return f"expected string, got &value.valueUnstructured{{Value:{value}}}"
    if kind == "boolean":
        return f"expected boolean, got &{{{value}}}"
    return f"expected numeric (int or float), got {_GO_TYPES[type(value)]}"


def _has_type(kind: str, value: Any) -> bool:
    if kind == "object":
        return isinstance(value, dict)
    if kind == "array":
        return isinstance(value, list)
    if not isinstance(value, _SCALAR_TYPES[kind]):
        return False
    # Python takes a boolean for an integer, and JSON does not.
    return kind == "boolean" or not isinstance(value, bool)


def root_shape(schema: Json | None, api_version: str, kind: str) -> MergeShape:
    """Return the merge rules of a whole object, from its CRD's schema or its built-in kind."""
    if schema is not None:
        return SchemaShape(schema, is_object=True)
    return BuiltinShape(kind=typed.class_of(api_version, kind) or "")
