"""CEL's operators, functions and macros on JSON values."""

import json
import re
from base64 import b64decode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from emulator.contracts import Json
from emulator.errors import MISTAKE_OR_GAP
from emulator.go_regexp import compile_go
from emulator.timestamps import duration_of, go_duration_of

Scope = Mapping[str, Any]
Eval = Callable[[Scope], Any]


class EvaluationError(Exception):
    """A runtime error, such as a missing key or overload."""


@dataclass(frozen=True, slots=True)
class Maybe:
    """CEL's optional, which holds one value or none."""

    held: tuple[Any, ...]

    def value(self) -> Any:
        """Return the value. Raises EvaluationError if there is none."""
        if not self.held:
            raise EvaluationError("optional.none() dereference")
        return self.held[0]


def optional_of(container: Any, key: Any) -> Maybe:
    """Return a field or an item as an optional. The container may be an optional itself."""
    if isinstance(container, Maybe):
        return optional_of(container.value(), key) if container.held else container
    keys = range(len(container)) if isinstance(container, list) else container
    present = isinstance(container, list | dict) and key in keys and container[key] is not None
    return Maybe((container[key],) if present else ())


def _timestamp(text: str) -> datetime:
    parsed = datetime.fromisoformat(text.upper())
    return parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)


_TYPED_FORMATS: Mapping[str, Callable[[str], Any]] = {
    "byte": b64decode,
    "date": _timestamp,
    "date-time": _timestamp,
    "duration": duration_of,
}


def typed(evaluate: Eval, format_: str) -> Eval:
    """Return `evaluate` with its string read as the bytes, time or duration of its format."""
    parse = _TYPED_FORMATS.get(format_)
    if parse is None:
        return evaluate

    def read(value: Any) -> Any:
        if isinstance(value, Maybe):
            return Maybe(tuple(map(read, value.held)))
        return parse(value) if isinstance(value, str) else value

    return call(format_, read, [evaluate])


def as_bool(value: Any) -> bool:
    """Return `value` if it is a boolean. Raises EvaluationError otherwise."""
    if not isinstance(value, bool):
        raise EvaluationError("no such overload")
    return value


def field_of(value: Any, name: str) -> Any:
    """Return a field of a map. Raises EvaluationError if it is missing."""
    if isinstance(value, Maybe):
        return optional_of(value, name)
    if isinstance(value, dict) and name in value:
        return value[name]
    raise EvaluationError(f"no such key: {name}")


def indexed(operand: Eval, index: Eval) -> Eval:
    """Return a function that evaluates `operand[index]`."""

    def evaluate(scope: Scope) -> Any:
        value = operand(scope)
        key = index(scope)
        if isinstance(value, Maybe):
            return optional_of(value, key)
        try:
            if isinstance(value, list) and isinstance(key, int) and key < 0:
                raise EvaluationError(f"index out of bounds: {key}")
            return value[key]
        except LookupError, TypeError:
            raise EvaluationError(f"no such key: {key}") from None

    return evaluate


def _short_circuit(left: Eval, right: Eval, decides: bool) -> Eval:  # noqa: FBT001 - true for ||, false for &&
    def evaluate(scope: Scope) -> bool:
        try:
            first = as_bool(left(scope))
        except EvaluationError:
            # CEL's logical operators are commutative: the other operand can absorb the error.
            if as_bool(right(scope)) == decides:
                return decides
            raise
        if first == decides:
            return first
        return as_bool(right(scope))

    return evaluate


def combine(operator: str, left: Eval, right: Eval, schema: Json) -> Eval:
    """Return a function that evaluates a binary operator. `schema` is the left operand's."""
    if operator in ("||", "&&"):
        return _short_circuit(left, right, operator == "||")
    function = _OPERATORS.get(operator) or partial(_BY_SCHEMA[operator], schema)

    def evaluate(scope: Scope) -> Any:
        first = left(scope)
        second = right(scope)
        try:
            return function(first, second)
        except TypeError, ValueError, ZeroDivisionError:
            raise EvaluationError("no such overload") from None

    return evaluate


def _by_key(schema: Json, items: list[Any]) -> dict[Any, Any] | None:
    """Return the items of a list of the type `set` or `map`, in which order means nothing."""
    match schema.get("x-kubernetes-list-type"):
        case "set":
            return {json.dumps(item, sort_keys=True): item for item in items}
        case "map":
            keys = schema["x-kubernetes-list-map-keys"]
            return {tuple(item.get(key) for key in keys): item for item in items}
    return None


def _comparable(schema: Json, value: Any) -> Any:
    """Return a value in a form that is equal to another's if CEL finds the two values equal."""
    if isinstance(value, Maybe):
        return Maybe(tuple(_comparable(schema, one) for one in value.held))
    if isinstance(value, dict):
        others = schema.get("additionalProperties")
        known, others = schema.get("properties", {}), others if isinstance(others, dict) else {}
        return {name: _comparable(known.get(name, others), one) for name, one in value.items()}
    if isinstance(value, list):
        of_item = partial(_comparable, schema.get("items", {}))
        keyed = _by_key(schema, value)
        if keyed is None:
            return list(map(of_item, value))
        return len(value), {key: of_item(item) for key, item in keyed.items()}
    if isinstance(value, str):
        return _TYPED_FORMATS.get(schema.get("format", ""), str)(value)
    return isinstance(value, bool), value


def _equal(schema: Json, first: Any, second: Any) -> bool:
    return bool(_comparable(schema, first) == _comparable(schema, second))


def _add(schema: Json, first: Any, second: Any) -> Any:
    keyed = _by_key(schema, first + second)
    return first + second if keyed is None else list(keyed.values())


_BY_SCHEMA: Mapping[str, Callable[[Json, Any, Any], Any]] = {
    "==": _equal,
    "!=": lambda schema, first, second: not _equal(schema, first, second),
    "+": _add,
}


def _ordered(compare: Callable[[Any, Any], bool]) -> Callable[[Any, Any], bool]:
    def check(first: Any, second: Any) -> bool:
        if isinstance(first, dict | list) or first is None:
            raise TypeError
        return compare(first, second)

    return check


def _divide(first: Any, second: Any) -> Any:
    if isinstance(first, int) and isinstance(second, int):
        quotient = abs(first) // abs(second)
        if (first < 0) == (second < 0):
            return quotient
        return -quotient
    return first / second


_OPERATORS: Mapping[str, Callable[[Any, Any], Any]] = {
    "<": _ordered(lambda first, second: bool(first < second)),
    "<=": _ordered(lambda first, second: bool(first <= second)),
    ">": _ordered(lambda first, second: bool(first > second)),
    ">=": _ordered(lambda first, second: bool(first >= second)),
    "in": lambda first, second: first in second,
    "-": lambda first, second: first - second,
    "*": lambda first, second: first * second,
    "/": _divide,
    "%": lambda first, second: first - second * _divide(first, second),
}


def call(name: str, function: Callable[..., Any], arguments: list[Eval]) -> Eval:
    """Return a function that evaluates a CEL function call."""

    def evaluate(scope: Scope) -> Any:
        try:
            return function(*(one(scope) for one in arguments))
        except re.error as error:
            raise EvaluationError(f"error parsing regexp: {error}") from None
        except TypeError, AttributeError:  # Only a function's most common form is implemented.
            raise EvaluationError(f"no such overload: {name}; {MISTAKE_OR_GAP}") from None
        except ValueError:
            raise EvaluationError(f"no such overload: {name}") from None

    return evaluate


def _scopes(operand: Eval, variable: str, scope: Scope) -> list[Scope]:
    value = operand(scope)
    if not isinstance(value, list | dict):
        raise EvaluationError("expression of this type cannot be range of a comprehension")
    return [{**scope, variable: element} for element in value]


def _until(body: Eval, scopes: list[Scope], *, decides: bool) -> bool:
    """Evaluate `all` or `exists`, in which an element that decides absorbs the others' errors."""
    errors = []
    for scope in scopes:
        try:
            if as_bool(body(scope)) == decides:
                return decides
        except EvaluationError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return not decides


MACROS: Mapping[str, Callable[[Eval, str, Eval], Eval]] = {
    "all": lambda o, v, b: lambda scope: _until(b, _scopes(o, v, scope), decides=False),
    "exists": lambda o, v, b: lambda scope: _until(b, _scopes(o, v, scope), decides=True),
    "exists_one": lambda o, v, b: (
        lambda scope: sum(as_bool(b(one)) for one in _scopes(o, v, scope)) == 1
    ),
    "filter": lambda o, v, b: (
        lambda scope: [one[v] for one in _scopes(o, v, scope) if as_bool(b(one))]
    ),
    "map": lambda o, v, b: lambda scope: [b(one) for one in _scopes(o, v, scope)],
}

METHODS: Mapping[str, Callable[..., Any]] = {
    "size": len,
    "startsWith": lambda text, part: text.startswith(part),
    "endsWith": lambda text, part: text.endswith(part),
    "contains": lambda text, part: part in text,
    "matches": lambda text, pattern: compile_go(pattern).search(text) is not None,
    "lowerAscii": lambda text: text.lower(),
    "upperAscii": lambda text: text.upper(),
    "trim": lambda text: text.strip(),
    "split": lambda text, separator: list(text) if separator == "" else text.split(separator),
    "join": lambda parts, separator="": separator.join(parts),
    "replace": lambda text, old, new: text.replace(old, new),
    "substring": lambda text, low, high=None: text[low:high],
    "indexOf": lambda text, part: text.find(part),
    "hasValue": lambda maybe: bool(maybe.held),
    "value": lambda maybe: maybe.value(),
    "orValue": lambda maybe, other: (*maybe.held, other)[0],
}


def _string(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, bytes):
        return value.decode()
    if not isinstance(value, str | int | float):
        raise TypeError
    return str(value)


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    "size": len,
    "string": _string,
    "int": int,
    "double": float,
    "duration": go_duration_of,
    "timestamp": _timestamp,
    "matches": lambda text, pattern: compile_go(pattern).search(text) is not None,
}
