"""CEL validation rules of a CRD schema (x-kubernetes-validations)."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

from emulator.cel.functions import EvaluationError, Maybe, Scope
from emulator.cel.parser import CompileError, Expression, UnreadableError, compile_expression
from emulator.contracts import Json
from emulator.errors import Cause, duplicate, invalid_value, refused_field, required
from emulator.features import Features
from emulator.kinds.structural import ABSENT, children, path_of, same

_STRING = {"type": "string"}
_OF_EVERY_OBJECT: Json = {
    "apiVersion": _STRING,
    "kind": _STRING,
    "metadata": {"type": "object", "properties": {"name": _STRING, "generateName": _STRING}},
}


@dataclass(frozen=True, slots=True)
class _Rule:
    expression: Expression
    message_expression: Expression | None
    message: str
    reason: str
    field_path: str
    optional_old: bool


@dataclass(frozen=True, slots=True)
class _Level:
    """The CEL rules of one schema node, and its children that have rules."""

    schema: Json
    rules: tuple[_Rule, ...]
    properties: dict[str, _Level]
    elements: _Level | None  # of a list or a map


class CelRules:
    """A schema's compiled CEL rules. It is falsy if there are none. Raises CompileError."""

    def __init__(self, schema: Json, features: Features) -> None:
        self._features = features
        self._root = _level(as_rules_see(schema))

    def __bool__(self) -> bool:
        return self._root is not None

    def broken(self, object_: Json, old: Json | None, *, ratchets: bool) -> Iterator[Cause]:
        """Yield a cause for every rule that an object breaks.

        With `ratchets`, an unchanged value is held only to the rules that read `oldSelf`.
        """
        if self._root is not None:
            for rule, schema, scope, field in _due(self._root, object_, old, "", ratchets=ratchets):
                yield from _verdict(rule, schema, scope, field, self._features)


def as_rules_see(schema: Json, *, root: bool = True) -> Json:
    """Return a schema with the fields added that CEL rules may read without a declaration.

    These are apiVersion, kind, metadata.name and metadata.generateName, at the root and in embedded
    resources.
    """
    own = {
        name: as_rules_see(one, root=False) for name, one in schema.get("properties", {}).items()
    }
    if root or schema.get("x-kubernetes-embedded-resource"):
        own = _OF_EVERY_OBJECT | own
        names = _OF_EVERY_OBJECT["metadata"]["properties"] | own["metadata"]["properties"]
        own["metadata"] = own["metadata"] | {"properties": names}
    elements = {}
    for part in ("items", "additionalProperties"):
        below = schema.get(part)
        if isinstance(below, dict):
            elements[part] = as_rules_see(below, root=False)
    return schema | elements | {"properties": own}


def compile_errors(schema: Json, field: str) -> Iterator[Cause]:
    """Yield a cause for every rule of a schema that does not compile."""
    for index, declared in enumerate(schema.get("x-kubernetes-validations", ())):
        try:
            _rule(declared, schema)
        except CompileError as error:
            shown = {
                "Rule": declared.get("rule", ""),
                "Message": declared.get("message", ""),
                "MessageExpression": declared.get("messageExpression", ""),
                "Reason": declared.get("reason"),
                "FieldPath": declared.get("fieldPath", ""),
                "OptionalOldSelf": declared.get("optionalOldSelf"),
            }
            where = f"{field}.x-kubernetes-validations[{index}].rule"
            yield invalid_value(where, shown, f"compilation failed: {error}")
    for name, below in schema.get("properties", {}).items():
        yield from compile_errors(below, f"{field}.properties[{name}]")
    for part in ("items", "additionalProperties"):
        below = schema.get(part)
        if isinstance(below, dict):
            yield from compile_errors(below, f"{field}.{part}")


def _compiled(text: str, schema: Json) -> Expression:
    """Compile a rule. One that only a real server may understand fails when it is evaluated."""
    try:
        return compile_expression(text, {"self": schema, "oldSelf": schema})
    except UnreadableError as error:
        message = str(error)

        def fail(_: Scope) -> NoReturn:
            raise EvaluationError(message)

        return Expression(fail, frozenset(name for name in ("self", "oldSelf") if name in text))


def _rule(declared: Json, schema: Json) -> _Rule:
    text = declared.get("messageExpression")
    return _Rule(
        expression=_compiled(declared["rule"], schema),
        message_expression=_compiled(text, schema) if text else None,
        message=(declared.get("message") or f"failed rule: {declared['rule']}").strip(),
        reason=declared.get("reason") or "FieldValueInvalid",
        field_path=declared.get("fieldPath", ""),
        optional_old=bool(declared.get("optionalOldSelf")),
    )


def _level(schema: Json) -> _Level | None:
    rules = tuple(
        _rule(declared, schema) for declared in schema.get("x-kubernetes-validations", ())
    )
    below = {name: _level(part) for name, part in schema.get("properties", {}).items()}
    properties = {name: level for name, level in below.items() if level is not None}
    element = schema.get("items") or schema.get("additionalProperties")
    elements = _level(element) if isinstance(element, dict) else None
    if not (rules or properties or elements):
        return None
    return _Level(schema, rules, properties, elements)


def _due(
    level: _Level, value: Any, old: Any, field: str, *, ratchets: bool, kept: bool = False
) -> Iterator[tuple[_Rule, Json, Scope, str]]:
    """Yield each rule to evaluate, with its schema, its variables and its path."""
    if value is None:
        return
    kept = kept or (ratchets and same(value, old))
    is_new = old is ABSENT or old is None
    for rule in level.rules:
        reads_old = "oldSelf" in rule.expression.names
        if (is_new and not rule.optional_old) if reads_old else kept:
            continue
        before = Maybe(() if is_new else (old,)) if rule.optional_old else old
        yield rule, level.schema, {"self": value, "oldSelf": before}, field
    for key, _, held, before in children(level.schema, value, old):
        below = level.properties.get(str(key)) or level.elements
        if below is not None:
            path = path_of(level.schema, field, key)
            yield from _due(below, held, before, path, ratchets=ratchets, kept=kept)


def _verdict(
    rule: _Rule, schema: Json, scope: Scope, field: str, features: Features
) -> Iterator[Cause]:
    try:
        if rule.expression.eval(scope) is True:
            return
    except EvaluationError as error:
        text = f"{error} evaluating rule: {rule.message.removeprefix('failed rule: ')}"
        yield invalid_value(field or "<nil>", schema.get("type", ""), text)
        return
    message = rule.message
    if rule.message_expression is not None:
        with suppress(EvaluationError):
            message = str(rule.message_expression.eval(scope)).strip() or message
    where = f"{field}{rule.field_path}".removeprefix(".") or "<nil>"
    type_ = schema.get("type", "")
    value = scope["self"] if features.rules_show_values else type_
    is_shown = type_ not in ("object", "array") or not features.rules_show_values
    match rule.reason:
        case "FieldValueForbidden":
            yield refused_field(where, message)
        case "FieldValueRequired":
            yield required(where, message)
        case "FieldValueDuplicate" if is_shown:
            yield duplicate(where, value)
        case "FieldValueDuplicate":
            yield Cause(where, rule.reason, "Duplicate value")
        case _ if is_shown:
            yield invalid_value(where, value, message)
        case _:
            yield Cause(where, rule.reason, f"Invalid value: {message}")
