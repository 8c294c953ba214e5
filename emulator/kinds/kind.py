"""The strategy interface of a kind; `Builtin` and `Custom` implement it."""

import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from emulator.contracts import Json, Resource
from emulator.errors import Cause, invalid_value
from emulator.kinds import metadata

Lookup = Callable[[tuple[str, str], str, str], Json | None]
"""Reads a stored object: collection (group, plural), namespace, name."""


@dataclass(frozen=True, slots=True)
class AdmissionContext:
    """What built-in admission plugins use to look up objects and to draw random name suffixes."""

    lookup: Lookup
    suffix: Callable[[], str]


@dataclass(frozen=True, slots=True)
class PrinterColumn:
    """One printer column: `cell` takes an object and the time, in seconds."""

    name: str
    type: str
    cell: Callable[[Json, float], Any]
    format: str = ""
    description: str = ""
    priority: int = 0

    def to_wire(self) -> Json:
        return {
            "name": self.name,
            "type": self.type,
            "format": self.format,
            "description": self.description,
            "priority": self.priority,
        }


class Kind(abc.ABC):
    """How the API server decodes, defaults, validates and deletes one resource's objects.

    Kubernetes calls this a strategy. It is stateless and shared by all requests.
    """

    unconditional_update = False  # may a PUT come without resourceVersion?
    returns_deleted = False  # does a delete return the object instead of a Status?
    counts_generation = False  # does metadata.generation count changes of the spec?
    marks_grace = True  # does a deletion write its grace period, and count as a generation?

    def __init__(self, resource: Resource) -> None:
        self.resource = resource

    @property
    def schema(self) -> Json | None:
        """Return the structural schema of a custom resource; None for a built-in kind."""
        return None

    @property
    def name_validator(self) -> Callable[[str], list[str]]:
        return metadata.subdomain_errors

    @property
    def has_status(self) -> bool:
        """Return whether status is a subresource."""
        return "status" in self.resource.subresources

    @abc.abstractmethod
    def decode(self, body: Json) -> tuple[Json, list[str]]:
        """Return a request body without unknown fields, and a message for each such field.

        Raises ApiError if the body cannot be decoded.
        """

    @abc.abstractmethod
    def set_defaults(self, object_: Json) -> None:
        """Apply defaults in place."""

    def admit(self, object_: Json, given: AdmissionContext) -> None:  # noqa: B027 - most kinds have none
        """Run the built-in admission plugins on create. Raises ApiError."""

    def prepare_for_create(self, object_: Json) -> None:
        """Reset the fields that a create may not set, such as status."""
        if self.has_status:
            object_.pop("status", None)
        if self.counts_generation:
            object_["metadata"]["generation"] = 1

    def prepare_for_update(self, object_: Json, old: Json, subresource: str) -> None:
        """Reset the fields that an update of this subresource may not change, in place."""
        if subresource == "status":
            self.prepare_for_status_update(object_, old)
        elif self.has_status:
            _keep(object_, old, "status")

    def prepare_for_status_update(self, object_: Json, old: Json) -> None:
        """Undo a status update's changes to ownerReferences and outside status and metadata."""
        for part in dict.fromkeys((*object_, *old)):
            if part not in ("status", "metadata", "apiVersion", "kind"):
                _keep(object_, old, part)
        _keep(object_["metadata"], old["metadata"], "ownerReferences")

    def bumps_generation(self, object_: Json, old: Json) -> bool:
        """Return whether an update increments metadata.generation."""
        return self.counts_generation and object_.get("spec") != old.get("spec")

    def grace_seconds(self, object_: Json, requested: int | None) -> int:
        """Return the deletion grace period; only Pods on a node have one."""
        return 0

    def prepare_for_delete(self, object_: Json, now: str) -> bool:
        """Apply the kind's own changes on delete; return True if they delay the removal."""
        return False

    def can_be_removed(self, object_: Json) -> bool:
        """Return whether a terminating object can be removed."""
        metadata_ = object_["metadata"]
        return not metadata_.get("finalizers") and not metadata_.get("deletionGracePeriodSeconds")

    def validate(self, object_: Json, old: Json | None, subresource: str) -> list[Cause]:
        """Return all validation errors of an object that is about to be stored."""
        found = [*metadata.named(object_["metadata"])]
        if not found and old is None:
            name = object_["metadata"]["name"]
            found += [
                invalid_value("metadata.name", name, error) for error in self.name_validator(name)
            ]
        found += metadata.common_errors(object_["metadata"])
        if old is not None:
            found += metadata.update(object_["metadata"], old["metadata"])
        return [*found, *self.validate_fields(object_, old, subresource)]

    def validate_fields(
        self, object_: Json, old: Json | None, subresource: str
    ) -> Iterator[Cause] | Sequence[Cause]:
        """Yield the validation errors outside metadata."""
        return ()

    def warnings(self, object_: Json) -> list[str]:
        """Return the warnings a write of this object gets."""
        return []

    def selectable(self, object_: Json) -> Mapping[str, str]:
        """Return the values of the fields a selector may name, besides metadata."""
        return {}

    @property
    def selectable_names(self) -> frozenset[str]:
        return frozenset()

    @abc.abstractmethod
    def columns(self) -> Sequence[PrinterColumn]:
        """Return the printer columns."""

    def convert(self, object_: Json) -> Json:
        """Convert a stored object to this resource's version. It is copied only if that differs."""
        return object_

    def store_form(self, object_: Json) -> Json:
        """Return an object of this resource's version as the store keeps it."""
        return object_


def _keep(object_: Json, old: Json, part: str) -> None:
    if part in old:
        object_[part] = old[part]
    else:
        object_.pop(part, None)
