"""Implements create, update and patch. The `api` module lists the steps of a write."""

from collections.abc import Callable
from dataclasses import replace

import msgspec

from emulator.contracts import (
    Access,
    Caller,
    Json,
    Outcome,
    Patch,
    Target,
    WriteOptions,
    copied,
)
from emulator.errors import (
    ApiError,
    already_exists,
    bad_request,
    conflict,
    forbidden,
    internal,
    invalid,
    invalid_value,
    modified,
    not_found,
    required,
)
from emulator.kinds.kind import Kind
from emulator.reads import parsed_version
from emulator.state import State, collection_of
from emulator.write_steps import APPLY, Write, WriteSteps, preserve_metadata

_MAX_OBJECT_BYTES = 1_572_864
_NAME_ATTEMPTS = 8


_PLAIN = WriteOptions()


class Writes:
    """The create, update and patch verbs."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._steps = WriteSteps(state)

    def create(self, caller: Caller, target: Target, body: Json, options: WriteOptions) -> Outcome:
        write = Write(caller, target, self._state.kind(target.resource), options, [])
        object_, field_errors = write.kind.decode(body)
        self._steps.report_field_errors(write, [*options.field_errors, *field_errors])
        _check_identity(target, object_)
        return self._creation(write, object_)

    def update(self, caller: Caller, target: Target, body: Json, options: WriteOptions) -> Outcome:
        kind = self._state.kind(target.resource)
        write = Write(caller, target, kind, options, [], "UPDATE")
        object_, field_errors = kind.decode(body)
        _check_identity(target, object_)
        self._steps.report_field_errors(write, [*options.field_errors, *field_errors])

        def attempt() -> Json | None:
            stored = self._state.stored(target)
            return self._updated(write, stored, copied(object_), replaces=True)

        return Outcome(self._state.retrying(attempt), warnings=tuple(write.warnings))

    def patch(self, caller: Caller, target: Target, patch: Patch, options: WriteOptions) -> Outcome:
        """Patch an object or its status; an apply creates what is not there. Raises ApiError."""
        state = self._state
        kind = self._state.kind(target.resource)
        applies = patch.type == APPLY
        if applies and not options.field_manager:
            cause = required("fieldManager", "is required for apply patch")
            raise invalid("meta.k8s.io", "PatchOptions", "", [cause])
        write = Write(caller, target, kind, options, [], "UPDATE", applied=applies)
        stored = state.store.get(collection_of(target.resource), target.namespace, target.name)
        if stored is None and applies and not target.subresource:
            state.authorize(Access.to(target, caller, "create"))
            return self._applied_creation(replace(write, operation="CREATE"), patch)

        def attempt() -> Json | None:
            write.warnings.clear()
            stored = state.stored(target)
            # Copied, because a patcher may share with the stored object what it did not touch.
            patched, field_errors = kind.decode(
                copied(self._steps.patched(write, patch, kind.convert(stored)))
            )
            _check_identity(target, patched)
            self._steps.report_field_errors(write, field_errors)
            return self._updated(write, stored, patched)

        return Outcome(state.retrying(attempt), warnings=tuple(write.warnings))

    def modify(
        self,
        caller: Caller,
        target: Target,
        change: Callable[[Json], None],
        options: WriteOptions = _PLAIN,
        *,
        silent: bool = False,
        shown: Callable[[Json], Json] | None = None,
    ) -> Json:
        """Update a stored object with a function, for internal callers. Raises ApiError."""
        kind = self._state.kind(target.resource)
        write = Write(caller, target, kind, options, [], "UPDATE", silent=silent, shown=shown)

        def attempt() -> Json | None:
            stored = self._state.stored(target)
            object_ = copied(write.kind.convert(stored))
            change(object_)
            return self._updated(write, stored, object_)

        return self._state.retrying(attempt)

    # creation

    def _applied_creation(self, write: Write, patch: Patch) -> Outcome:
        target = write.target
        uid = None
        if isinstance(patch.body, dict):
            uid = (patch.body.get("metadata") or {}).get("uid")
        if uid:
            text = (
                f"uid mismatch: the provided object specified uid {uid}, and no existing object "
                f"was found"
            )
            raise conflict(target.resource.group, target.resource.plural, target.name, text)
        object_, field_errors = write.kind.decode(self._steps.patched(write, patch, None))
        self._steps.report_field_errors(write, field_errors)
        _check_identity(target, object_)
        return self._creation(write, object_)

    def _creation(self, write: Write, object_: Json) -> Outcome:
        metadata = object_["metadata"]
        prefix = ""
        if not metadata.get("name"):
            prefix = metadata.get("generateName", "")
        for attempt in range(_NAME_ATTEMPTS):
            draft = object_
            if prefix:
                draft = copied(object_)
                draft["metadata"]["name"] = prefix + self._state.suffix(prefix)
            try:
                return Outcome(self._created(write, draft), 201, tuple(write.warnings))
            except ApiError as error:
                # The server tries again when a name that it made up itself is taken.
                if not prefix or error.reason != "AlreadyExists" or attempt == _NAME_ATTEMPTS - 1:
                    error.warnings = (*write.warnings, *error.warnings)
                    raise
        raise AssertionError  # unreachable: the last attempt returns or raises

    def _created(self, write: Write, object_: Json) -> Json:
        state = self._state
        kind = write.kind
        metadata = object_["metadata"]
        sent_version = metadata.pop("resourceVersion", "")
        for part in ("deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "generation"):
            metadata.pop(part, None)
        place = f"{kind.resource.plural} {metadata.get('namespace', '')}/{metadata.get('name', '')}"
        metadata.update(uid=state.uid(place), creationTimestamp=state.now())
        kind.set_defaults(object_)
        self._check_namespace(write, metadata.get("name", ""))
        object_ = self._steps.track_and_mutate(write, None, object_)
        kind.prepare_for_create(object_)
        self._steps.check(write, None, object_)
        self._steps.validate(write, None, object_)
        if sent_version:
            raise internal("resourceVersion should not be set on objects to be created")
        _check_size(object_)
        key = collection_of(write.target.resource)
        if write.options.dry_run:
            if state.store.get(key, metadata.get("namespace", ""), metadata["name"]) is not None:
                raise already_exists(write.target.resource, metadata["name"])
            return object_
        stored = state.store.put(key, kind.store_form(object_), None)
        if stored is None:
            raise already_exists(write.target.resource, metadata["name"])
        return kind.convert(stored)

    def _check_namespace(self, write: Write, name: str) -> None:
        """Reject a create in a missing or terminating namespace."""
        target = write.target
        if not target.resource.namespaced:
            return
        namespace = self._state.store.get(("", "namespaces"), "", target.namespace)
        if namespace is None:
            raise not_found(
                self._state.registry.find("", "v1", "namespaces").resource, target.namespace
            )
        if namespace["metadata"].get("deletionTimestamp"):
            text = f"namespace {target.namespace} is being terminated"
            cause = {
                "reason": "NamespaceTerminating",
                "message": text,
                "field": "metadata.namespace",
            }
            message = (
                f"unable to create new content in namespace {target.namespace} because it is "
                f"being terminated"
            )
            raise forbidden(target.resource, name, message, [cause])

    # update

    def _updated(
        self, write: Write, stored: Json, object_: Json, *, replaces: bool = False
    ) -> Json | None:
        """Default, admit, validate and store an update; return None if another write won."""
        kind = write.kind
        target = write.target
        old = kind.convert(stored)
        kind.set_defaults(object_)
        if replaces:
            _check_uid(target, object_["metadata"], old["metadata"])
        _check_version(kind, target, object_["metadata"], old["metadata"])
        preserve_metadata(object_["metadata"], old["metadata"])
        kind.prepare_for_update(object_, old, target.subresource)
        if kind.bumps_generation(object_, old):
            object_["metadata"]["generation"] = old["metadata"].get("generation", 0) + 1
        object_ = self._steps.track_and_mutate(write, old, object_)
        self._steps.check(write, old, object_)
        self._steps.validate(write, old, object_)
        return self._replaced(write, stored, object_)

    def _replaced(self, write: Write, stored: Json, object_: Json) -> Json | None:
        kind = write.kind
        store = self._state.store
        old = kind.convert(stored)
        object_["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"]
        key = collection_of(write.target.resource)
        if object_["metadata"].get("deletionTimestamp") and kind.can_be_removed(object_):
            # The update removed the last finalizer of a terminating object.
            if not write.options.dry_run and store.remove(key, stored) is None:
                return None
            return object_
        if _same(old, object_):
            return old
        if write.options.dry_run:
            return object_
        _check_size(object_)
        put = store.put(key, kind.store_form(object_), stored)
        if put is None:
            return None
        return kind.convert(put)


def _check_identity(target: Target, object_: Json) -> None:
    """Check the body's name and namespace against the URL and fill them in. Raises ApiError."""
    metadata = object_["metadata"]
    if not target.resource.namespaced:
        metadata.pop("namespace", None)  # Charts often set it, and a real server ignores it.
    namespace = metadata.get("namespace", "")
    if namespace and namespace != target.namespace:
        raise bad_request(
            "the namespace of the provided object does not match the namespace sent on the request"
        )
    if target.resource.namespaced:
        metadata["namespace"] = target.namespace
        if not target.namespace:
            raise bad_request("an empty namespace may not be set during creation")
    if not target.name:
        return
    name = metadata.get("name", "")
    if name and name != target.name:
        raise bad_request(
            f"the name of the object ({name}) does not match the name on the URL ({target.name})"
        )
    metadata["name"] = target.name


def _check_uid(target: Target, given: Json, old: Json) -> None:
    """Reject an update whose uid differs from the stored object's. Raises ApiError 409."""
    resource = target.resource
    if given.get("uid") and given["uid"] != old["uid"]:
        place = "/".join(
            filter(None, (resource.group, resource.plural, target.namespace, target.name))
        )
        text = (
            f"StorageError: invalid object, Code: 4, Key: /registry/{place}, ResourceVersion: 0, "
            f"AdditionalErrorMsg: Precondition failed: UID in precondition: {given['uid']}, UID in "
            f"object meta: {old['uid']}"
        )
        raise conflict(resource.group, resource.plural, target.name, text)


def _check_version(kind: Kind, target: Target, given: Json, old: Json) -> None:
    """Check a write's resourceVersion against the stored one. Raises ApiError."""
    resource = target.resource
    version = parsed_version(given.get("resourceVersion", ""))
    if not version and not kind.unconditional_update:
        cause = invalid_value("metadata.resourceVersion", 0, "must be specified for an update")
        raise invalid(resource.group, resource.plural, target.name, [cause])
    if version and str(version) != old["resourceVersion"]:
        raise modified(resource, target.name)


def _same(old: Json, new: Json) -> bool:
    """Return whether a write is a no-op, ignoring the times in managedFields."""
    if old == new:
        return True
    if {**old, "metadata": None} != {**new, "metadata": None}:
        return False
    return _without_times(old["metadata"]) == _without_times(new["metadata"])


def _without_times(metadata: Json) -> Json:
    managed = metadata.get("managedFields")
    if not managed:
        return {name: part for name, part in metadata.items() if name != "managedFields"}
    timeless = [{name: part for name, part in entry.items() if name != "time"} for entry in managed]
    return {**metadata, "managedFields": timeless}


def _check_size(object_: Json) -> None:
    if len(msgspec.json.encode(object_)) > _MAX_OBJECT_BYTES:
        raise internal("etcdserver: request is too large")
