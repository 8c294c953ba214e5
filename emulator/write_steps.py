"""The steps of a write: patch, managed fields, mutation and validation."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from emulator.contracts import (
    Attributes,
    Caller,
    FieldWrite,
    Json,
    Patch,
    Target,
    WriteOptions,
)
from emulator.errors import bad_request, internal, invalid, not_found
from emulator.kinds.kind import AdmissionContext, Kind
from emulator.state import State

APPLY = "application/apply-patch+yaml"


@dataclass(frozen=True, slots=True)
class Write:
    """One write request and the warnings that it has collected."""

    caller: Caller
    target: Target
    kind: Kind
    options: WriteOptions
    warnings: list[str]
    operation: str = "CREATE"
    applied: bool = False  # by server-side apply, which has done the managed fields already
    silent: bool = False  # skip field tracking and admission, as for a binding
    shown: Callable[[Json], Json] | None = None  # what admission sees instead of the object


class WriteSteps:
    """The steps of a write between decoding and storage: patch, admission and validation."""

    def __init__(self, state: State) -> None:
        self._state = state

    def patched(self, write: Write, patch: Patch, current: Json | None) -> Json:
        """Return the patched object. Raises ApiError."""
        patcher = self._state.patcher
        if write.applied:
            return patcher.apply(write.target, patch, current, self.field_write(write))
        if current is None:
            raise not_found(write.target.resource, write.target.name)
        return patcher.patch(write.target, patch, current)

    def field_write(self, write: Write) -> FieldWrite:
        operation = "Apply" if write.applied else "Update"
        written_at = ""
        if write.target.subresource != "scale":
            written_at = self._state.now()
        return FieldWrite(
            manager=write.options.field_manager or write.caller.manager,
            operation=operation,
            time=written_at,
            subresource=write.target.subresource,
            force=write.options.force,
            schema=write.kind.schema,
        )

    def track_and_mutate(self, write: Write, old: Json | None, object_: Json) -> Json:
        """Update an object's managed fields, and then run mutating admission on it."""
        admission = self._state.admission
        if not write.silent and not write.applied:
            self._state.patcher.track(write.target, old, object_, self.field_write(write))
        if old is None:
            name = object_["metadata"].get("name", "")
            context = AdmissionContext(self._state.store.get, lambda: self._state.suffix(name))
            write.kind.admit(object_, context)
        if admission is None or write.silent:
            return object_
        mutated = admission.mutate(self.attributes(write, old, object_), write.warnings.append)
        if mutated is None:
            return object_
        if write.shown is not None:
            text = "a mutating webhook changed a scale, which is not emulated"
            raise internal(text)
        object_, _ = write.kind.decode(mutated)
        write.kind.set_defaults(object_)
        if old is not None:
            preserve_metadata(object_["metadata"], old["metadata"])
            write.kind.prepare_for_update(object_, old, write.target.subresource)
        return object_

    def check(self, write: Write, old: Json | None, object_: Json) -> None:
        """Refuse an object that breaks the rules of its kind. Raises ApiError 422."""
        errors = write.kind.validate(object_, old, write.target.subresource)
        write.warnings.extend(write.kind.warnings(object_))
        if errors:
            resource = write.target.resource
            name = object_["metadata"].get("name", "")
            raise invalid(_group_in_messages(resource.group), resource.kind, name, errors)

    def validate(self, write: Write, old: Json | None, object_: Json) -> None:
        """Let validating admission refuse the write. Raises ApiError."""
        admission = self._state.admission
        if admission is not None and not write.silent:
            admission.validate(self.attributes(write, old, object_), write.warnings.append)

    def attributes(self, write: Write, old: Json | None, object_: Json | None) -> Attributes:
        """Return the admission attributes of a write."""
        name = (object_ or old or {"metadata": {}})["metadata"].get("name", "")
        kind = "CreateOptions" if write.operation == "CREATE" else "UpdateOptions"
        target = write.target
        if target.name != name:
            target = replace(target, name=name)
        if write.shown and object_:
            object_ = write.shown(object_)
        if write.shown and old:
            old = write.shown(old)
        return Attributes(
            caller=write.caller,
            operation=write.operation,
            target=target,
            object=object_,
            old_object=old,
            options=write.options.to_wire(kind),
            dry_run=write.options.dry_run,
        )

    def report_field_errors(self, write: Write, field_errors: list[str]) -> None:
        """Ignore, warn of or reject unknown and duplicate fields, as fieldValidation says.

        A rejection raises ApiError 400.
        """
        if not field_errors or write.options.field_validation == "Ignore":
            return
        if write.options.field_validation == "Strict":
            kind = write.target.resource.kind
            version = write.target.resource.version
            text = (
                f'{kind} in version "{version}" cannot be handled as a {kind}: strict decoding '
                f"error: "
            )
            raise bad_request(text + ", ".join(field_errors))
        write.warnings.extend(field_errors)


def preserve_metadata(metadata: Json, old: Json) -> None:
    """Preserve the server-owned metadata in an update."""
    for part in ("uid", "creationTimestamp"):
        metadata.setdefault(part, old[part])
    for part in ("generation", "deletionTimestamp", "deletionGracePeriodSeconds", "generateName"):
        if part in old:
            metadata[part] = old[part]
        else:
            metadata.pop(part, None)
    metadata.pop("selfLink", None)


def _group_in_messages(group: str) -> str:
    # The real server validates events.k8s.io Events as core ones, so messages name no group.
    if group == "events.k8s.io":
        return ""
    return group
