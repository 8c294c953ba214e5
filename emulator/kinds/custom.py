"""Kinds that a CustomResourceDefinition declares: one instance for each served version."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from emulator.contracts import Json, Resource, copied
from emulator.errors import (
    INCOMPLETE,
    ApiError,
    Cause,
    bad_request,
    forbidden,
    invalid,
    invalid_value,
    not_emulated,
    shown,
)
from emulator.features import Features
from emulator.kinds import metadata, structural, typed, validation
from emulator.kinds.columns import AGE, NAME, age
from emulator.kinds.jsonpath import JsonPath, UnsupportedPathError
from emulator.kinds.kind import AdmissionContext, Kind, PrinterColumn
from emulator.kinds.rules import CelRules

_BLOCKING = frozenset(
    {
        "FieldValueRequired",
        "FieldValueTypeInvalid",
        "FieldValueTooLong",
        "FieldValueTooMany",
        "FieldValueNotSupported",
    }
)


class Custom(Kind):
    """Decodes, defaults and validates the custom resources of one version of a CRD."""

    counts_generation = True

    def __init__(
        self, definition: Json, version: Json, features: Features, *, terminating: bool = False
    ) -> None:
        spec = definition["spec"]
        names = spec["names"]
        subresources = version.get("subresources", {})
        super().__init__(
            Resource(
                group=spec["group"],
                version=version["name"],
                plural=names["plural"],
                kind=names["kind"],
                namespaced=spec["scope"] == "Namespaced",
                singular=names["singular"],
                list_kind=names["listKind"],
                short_names=tuple(names.get("shortNames", ())),
                categories=tuple(names.get("categories", ())),
                subresources=frozenset(subresources),
                custom=True,
            )
        )
        self._features = features
        self._terminating = terminating
        self._schema: Json = version["schema"]["openAPIV3Schema"]
        self.storage_api_version = next(
            f"{spec['group']}/{one['name']}" for one in spec["versions"] if one.get("storage")
        )
        self._rules = CelRules(self._schema, features)
        self._fields = {
            one["jsonPath"].removeprefix("."): JsonPath(one["jsonPath"])
            for one in version.get("selectableFields", ())
        }
        self._columns = _columns(version.get("additionalPrinterColumns"))
        scale = subresources.get("scale") or {}
        self.scale_paths: Mapping[str, tuple[str, ...]] = {
            name: tuple(scale[name].strip(".").split("."))
            for name in ("specReplicasPath", "statusReplicasPath", "labelSelectorPath")
            if name in scale
        }

    @property
    def schema(self) -> Json | None:
        return self._schema

    def decode(self, body: Json) -> tuple[Json, list[str]]:
        """Prune a request body to the schema; return it and a message for each unknown field.

        Raises ApiError 400 or 422.
        """
        resource = self.resource
        self._check_type(body)
        head: Json = {"apiVersion": body["apiVersion"], "kind": body["kind"]}
        try:
            head["metadata"], field_errors = typed.decode(
                "V1ObjectMeta", body.get("metadata") or {}
            )
        except typed.UndecodableError as error:
            raise bad_request(
                f'{resource.kind} in version "{resource.version}" cannot be handled as a '
                f"{resource.kind}: {error}"
            ) from None
        object_ = {**head, **{name: part for name, part in body.items() if name not in head}}
        dropped = structural.prune(self._schema, object_)
        return object_, [
            *(type_error.replace('field "', 'field "metadata.') for type_error in field_errors),
            *(f'unknown field "{path}"' for path in dropped),
        ]

    def _check_type(self, body: Json) -> None:
        resource = self.resource
        if not body.get("kind"):
            text = json.dumps(body)
            raise bad_request(missing_kind(resource, text))
        if body.get("apiVersion") != resource.api_version:
            error = bad_request(
                f"the API version in the data ({body.get('apiVersion', '')}) does not match the "
                f"expected API version ({resource.api_version})"
            )
            unknown = sorted(body.keys() - {"apiVersion", "kind", "metadata"})
            raise ApiError(error.status, warnings=[f'unknown field "{name}"' for name in unknown])
        if body["kind"] != resource.kind:
            cause = invalid_value("kind", body["kind"], f"must be {resource.kind}")
            name = (body.get("metadata") or {}).get("name", "")
            raise invalid(resource.group, body["kind"], name, [cause])

    def set_defaults(self, object_: Json) -> None:
        structural.default(self._schema, object_)

    def admit(self, object_: Json, given: AdmissionContext) -> None:
        """Refuse new objects of a kind that is being deleted. Raises ApiError 403."""
        if self._terminating:
            text = "create not allowed while custom resource definition is terminating"
            raise forbidden(self.resource, object_["metadata"].get("name", ""), text)

    def prepare_for_status_update(self, object_: Json, old: Json) -> None:
        """Take only status, resourceVersion and managedFields from the update."""
        status = object_.get("status")
        given = object_["metadata"]
        kept = {**old["metadata"], "resourceVersion": given.get("resourceVersion", "")}
        if "managedFields" in given:
            kept["managedFields"] = given["managedFields"]
        object_.clear()
        object_.update({**old, "metadata": kept})
        object_.pop("status", None)
        if status is not None:
            object_["status"] = status

    def bumps_generation(self, object_: Json, old: Json) -> bool:
        """Return whether anything changed outside metadata and the status subresource."""
        ignored = {"metadata"}
        if self.has_status:
            ignored.add("status")
        after = {name: part for name, part in object_.items() if name not in ignored}
        before = {name: part for name, part in old.items() if name not in ignored}
        return after != before

    def validate(self, object_: Json, old: Json | None, subresource: str) -> list[Cause]:
        """Return an object's errors in metadata, against the schema and against the CEL rules.

        Like the real server, this reports the errors of a metadata update twice.
        """
        found = super().validate(object_, old, subresource)
        if old is not None:
            found += metadata.update(object_["metadata"], old["metadata"])
        if not self._rules:
            return found
        if any(cause.reason in _BLOCKING for cause in found):
            return [
                *found,
                Cause("<nil>", "FieldValueInvalid", f"Invalid value: null: {INCOMPLETE}"),
            ]
        return [*found, *self._rules.broken(object_, old, ratchets=self._ratchets(subresource))]

    def _ratchets(self, subresource: str) -> bool:
        features = self._features
        return features.ratchets_status if subresource == "status" else features.ratchets

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        schema = self._schema
        kept = old if old is not None and self._ratchets(subresource) else {}
        if subresource != "status":
            yield from validation.validate(schema, object_, self._features, old=kept)
            if "specReplicasPath" in self.scale_paths:
                yield from _scale_errors(object_, self.scale_paths["specReplicasPath"])
            yield from validation.incomplete_resources(schema, object_)
        elif "status" in object_ and "status" in schema.get("properties", ()):
            declared = schema["properties"]["status"]
            before = kept.get("status", structural.ABSENT)
            yield from validation.validate(
                declared, object_["status"], self._features, "status", before
            )
        repeated = list(validation.repeated_items(schema, object_))
        if repeated and not any(validation.repeated_items(schema, old)):
            yield from repeated

    def reread(self, object_: Json) -> Json:
        """Return a stored object as this schema shows it: pruned, and with its defaults."""
        shown = copied(object_)
        structural.prune(self._schema, shown)
        structural.default(self._schema, shown)
        if shown == object_:
            return object_
        return shown

    def selectable(self, object_: Json) -> Mapping[str, str]:
        return {name: _selected(path.first(object_)) for name, path in self._fields.items()}

    @property
    def selectable_names(self) -> frozenset[str]:
        return frozenset(self._fields)

    def columns(self) -> Sequence[PrinterColumn]:
        return self._columns

    def convert(self, object_: Json) -> Json:
        """Convert a stored object to this version, which changes only its apiVersion."""
        if object_["apiVersion"] == self.resource.api_version:
            return object_
        return {**object_, "apiVersion": self.resource.api_version}

    def store_form(self, object_: Json) -> Json:
        """Return an object under the storage version's apiVersion."""
        if object_["apiVersion"] != self.storage_api_version:
            object_["apiVersion"] = self.storage_api_version
        return object_


def missing_kind(resource: Resource, text: str) -> str:
    """Return the error message for a body without a kind."""
    short = f"{text[:30]} ..." if len(text) > 30 else text
    return (
        f"the object provided is unrecognized (must be of type {resource.kind}): Object 'Kind' is "
        f"missing in '{text}' ({short})"
    )


def _selected(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return "" if value is None else str(value)


def _scale_errors(object_: Json, path: tuple[str, ...]) -> Iterator[Cause]:
    field = "." + ".".join(path)
    value: Any = object_
    for part in path:
        if not isinstance(value, dict):
            if isinstance(value, str):
                go_type = "string"
            else:
                go_type = type(value).__name__
            text = (
                f"{field} accessor error: {value} is of the type {go_type}, expected "
                f"map[string]interface{{}}"
            )
            yield Cause(field, "FieldValueInvalid", f"Invalid value: 0: {text}")
            return
        value = value.get(part)
        if value is None:
            return
    if isinstance(value, int) and value < 0:
        yield invalid_value(field, value, "should be a non-negative integer")


def _columns(declared: list[Json] | None) -> tuple[PrinterColumn, ...]:
    if not declared:
        return (NAME, replace(AGE, type="date"))
    return (NAME, *map(_column, declared))


def _column(declared: Json) -> PrinterColumn:
    format_ = _CELLS.get(declared["type"], _as_text)
    return PrinterColumn(
        name=declared["name"],
        type=declared["type"],
        cell=_cell(declared["jsonPath"], format_),
        format=declared.get("format", ""),
        description=declared.get("description")
        or f"Custom resource definition column (in JSONPath format): {declared['jsonPath']}",
        priority=declared.get("priority", 0),
    )


def _cell(path: str, format_: Callable[[Any, float], Any]) -> Callable[[Json, float], Any]:
    def cell(object_: Json, now: float) -> Any:
        try:
            value = JsonPath(path).first(object_)
        except UnsupportedPathError:
            raise not_emulated(f"the JSONPath {path} of a printer column") from None
        if value is None:
            return None
        return format_(value, now)

    return cell


def _as_text(value: Any, _: float) -> Any:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        return value
    return shown(value)


def _as_boolean(value: Any, _: float) -> Any:
    if isinstance(value, bool):
        return value
    return None


def _as_number(value: Any, _: float) -> Any:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    return None


def _as_integer(value: Any, _: float) -> Any:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return int(value)
    return None


def _as_age(value: Any, now: float) -> Any:
    try:
        return age(value, now)
    except TypeError, ValueError:
        return "<invalid>"


_CELLS: Mapping[str, Callable[[Any, float], Any]] = {
    "integer": _as_integer,
    "number": _as_number,
    "boolean": _as_boolean,
    "date": _as_age,
}
