"""metadata.managedFields: reading it, writing it, and moving ownership when a document changes.

An entry belongs to an owner. Two writes belong to the same owner when manager, operation and
subresource agree, and for plain updates the version too. Every kind is stored and owned in one
version here.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from emulator.contracts import Json
from emulator.errors import ApiError, failure
from emulator.patches import fields
from emulator.patches.fields import FieldSet, Path
from emulator.patches.typed import Comparison

UPDATE = "Update"
APPLY = "Apply"


@dataclass(frozen=True, slots=True)
class FieldOwner:
    """A field manager. `api_version` is empty for Apply, whose identity spans versions."""

    manager: str
    operation: str
    api_version: str = ""
    subresource: str = ""

    def shown(self) -> str:
        """Return the field manager as the message of an apply conflict names it."""
        text = f'"{self.manager}"'
        if self.subresource:
            text += f' with subresource "{self.subresource}"'
        if self.operation == UPDATE:
            return f"{text} using {self.api_version}"
        return text


@dataclass(frozen=True, slots=True)
class ManagedEntry:
    """A manager's fields and the time of its last write."""

    owned: FieldSet
    api_version: str
    time: str = ""


Managed = dict[FieldOwner, ManagedEntry]


def read(entries: object) -> Managed:
    """Parse managedFields. One malformed entry makes the result empty, as in the real server."""
    if not isinstance(entries, list):
        return {}
    managed: Managed = {}
    for wire in entries:
        if not isinstance(wire, dict):
            return {}
        content = wire.get("fieldsV1")
        if not isinstance(content, dict) or wire.get("operation") not in {UPDATE, APPLY}:
            return {}
        version = str(wire.get("apiVersion", ""))
        key = owner(
            str(wire.get("manager", "")),
            wire["operation"],
            version,
            str(wire.get("subresource", "")),
        )
        managed[key] = ManagedEntry(
            FieldSet.from_wire(content), version, str(wire.get("time") or "")
        )
    return managed


def owner(manager: str, operation: str, api_version: str, subresource: str) -> FieldOwner:
    """Return the identity under which a write's fields are owned."""
    if operation != UPDATE:
        api_version = ""
    return FieldOwner(manager, operation, api_version, subresource)


def write(managed: Managed) -> list[Json]:
    """Encode managedFields, sorted with Apply entries first and then by time and name."""
    ordered = sorted(
        managed.items(),
        key=lambda held: (
            held[0].operation, held[1].time, held[0].manager, held[1].api_version,
            held[0].subresource,
        ),
    )  # fmt: skip
    return [_entry(who, entry) for who, entry in ordered]


def _entry(who: FieldOwner, entry: ManagedEntry) -> Json:
    wire: Json = {
        "manager": who.manager,
        "operation": who.operation,
        "apiVersion": entry.api_version,
    }
    if entry.time:
        wire["time"] = entry.time
    wire |= {"fieldsType": "FieldsV1", "fieldsV1": entry.owned.to_wire()}
    if who.subresource:
        wire["subresource"] = who.subresource
    return wire


def conflicts(
    managed: Managed, writer: FieldOwner | None, change: Comparison
) -> dict[FieldOwner, FieldSet]:
    """Return, for each manager but `writer`, its fields that a change adds or modifies."""
    touched = change.modified.union(change.added)
    found = {
        who: entry.owned.intersection(touched) for who, entry in managed.items() if who != writer
    }
    return {who: shared for who, shared in found.items() if shared}


def disown(managed: Managed, writer: FieldOwner | None, change: Comparison) -> Managed:
    """Take changed and removed fields from the other managers, and drop empty entries."""
    lost = change.modified.union(change.added).union(change.removed)
    result: Managed = {}
    for who, entry in managed.items():
        left = entry.owned
        if who != writer:
            left = left.difference(lost)
        if left:
            result[who] = ManagedEntry(left, entry.api_version, entry.time)
    return result


def conflict_error(found: dict[FieldOwner, FieldSet]) -> ApiError:
    """Return the 409 of an apply conflict."""
    listed: list[tuple[FieldOwner, Path]] = [
        (who, path)
        for who in sorted(found, key=lambda who: who.shown())
        for path in found[who].paths()
    ]
    causes = [
        {
            "reason": "FieldManagerConflict",
            "message": f"conflict with {who.shown()}",
            "field": fields.text(path),
        }
        for who, path in listed
    ]
    if len(listed) == 1:
        who, path = listed[0]
        message = f"Apply failed with 1 conflict: conflict with {who.shown()}: {fields.text(path)}"
    else:
        message = f"Apply failed with {len(listed)} conflicts: " + "\n".join(_conflict_lines(found))
    return failure(409, "Conflict", message, {"causes": causes})


def _conflict_lines(found: dict[FieldOwner, FieldSet]) -> Iterable[str]:
    for who in sorted(found, key=lambda who: who.shown()):
        yield f"conflicts with {who.shown()}:"
        for path in found[who].paths():
            yield f"- {fields.text(path)}"
