"""delete and deletecollection: preconditions, propagation policies and grace periods."""

from collections.abc import Callable
from dataclasses import replace

from emulator.contracts import (
    Attributes,
    Caller,
    DeleteOptions,
    Json,
    ListOptions,
    ListResult,
    Outcome,
    Target,
    copied,
)
from emulator.errors import ApiError, conflict, details_of, invalid, not_supported
from emulator.kinds.kind import Kind
from emulator.reads import Reads
from emulator.state import State, collection_of

Review = Callable[[Json], None]
FOREGROUND = "foregroundDeletion"
ORPHAN = "orphan"


class Deletion:
    """Implements the delete and deletecollection verbs."""

    def __init__(self, state: State, reads: Reads) -> None:
        self._state = state
        self._reads = reads

    def delete(
        self, caller: Caller, target: Target, options: DeleteOptions, *, admit: bool = True
    ) -> Outcome:
        """Delete an object; return a Status, or the object while it is terminating.

        An eviction has passed admission already and sets `admit` to False.
        """
        _check_policy(options)
        warnings: dict[str, None] = {}  # each once, in order
        if admit:
            review = self._review(caller, target, options, warnings.setdefault)
        else:
            review = _skip_admission
        ended = self._delete(target, options, review)
        return Outcome(ended, warnings=tuple(warnings))

    def delete_collection(
        self, caller: Caller, target: Target, chosen: ListOptions, options: DeleteOptions
    ) -> ListResult:
        """Delete the selected objects and return their previous state."""
        _check_policy(options)
        found = self._reads.list(target, chosen)
        for object_ in found.items:
            metadata = object_["metadata"]
            one = replace(target, name=metadata["name"], namespace=metadata.get("namespace", ""))
            # As on a real server, admission is called for each object, without its name.
            review = self._review(caller, replace(one, name=""), options)
            try:
                self._delete(one, options, review)
            except ApiError as error:
                if error.code != 404:  # already deleted
                    raise
        return found

    def _delete(self, target: Target, options: DeleteOptions, review: Review) -> Json:
        kind = self._state.kind(target.resource)

        def attempt() -> Json | None:
            stored = self._state.stored(target)
            object_ = kind.convert(stored)
            check_preconditions(kind, options, object_["metadata"])
            review(object_)
            return self._step(kind, options, stored, review)

        return self._state.retrying(attempt)

    def _review(
        self,
        caller: Caller,
        target: Target,
        options: DeleteOptions,
        warn: Callable[[str], None] = lambda _: None,
    ) -> Review:
        """Return a function that runs validating admission on a deletion."""
        admission = self._state.admission
        if admission is None:
            return _skip_admission
        wire = {"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1", **options.wire}

        def review(old: Json) -> None:
            attributes = Attributes(caller, "DELETE", target, None, old, wire, options.dry_run)
            admission.validate(attributes, warn)

        return review

    def _step(
        self, kind: Kind, options: DeleteOptions, stored: Json, review: Review
    ) -> Json | None:
        """Mark a stored object as terminating, or remove it. Return None after a conflict."""
        store = self._state.store
        key = collection_of(kind.resource)
        marked = copied(stored)
        self._mark(kind, options, marked)
        delayed = kind.prepare_for_delete(marked, self._state.now())
        if options.dry_run:
            if delayed or not kind.can_be_removed(marked):
                return kind.convert(marked)
            return _response_body(kind, stored)
        if not delayed and kind.can_be_removed(marked):
            return self._removed(kind, stored, marked, review)
        if marked == stored:
            return kind.convert(stored)
        put = store.put(key, marked, stored)
        if put is None:
            return None
        return kind.convert(put)

    def _removed(self, kind: Kind, stored: Json, marked: Json, review: Review) -> Json | None:
        store = self._state.store
        key = collection_of(kind.resource)
        if kind.resource.kind == "Pod":
            # A Pod gets a MODIFIED event and a second admission call before it is removed.
            put = store.put(key, marked, stored)
            if put is None:
                return None
            stored = put
            review(stored)
        gone = store.remove(key, stored)
        if gone is None and kind.resource.kind == "Pod":
            metadata = stored["metadata"]
            if store.get(key, metadata["namespace"], metadata["name"]) is None:
                gone = stored  # its kubelet deleted it first
        if gone is None:
            return None
        return _response_body(kind, gone)

    def _mark(self, kind: Kind, options: DeleteOptions, object_: Json) -> None:
        """Mark an object as terminating, in place.

        A repeated delete can shorten the grace period, but not extend it.
        """
        metadata = object_["metadata"]
        _set_finalizers(metadata, options.propagation_policy)
        grace = kind.grace_seconds(object_, options.grace_period_seconds)
        if metadata.get("deletionTimestamp"):
            left = metadata.get("deletionGracePeriodSeconds")
            if options.grace_period_seconds is None or left is None or grace >= left:
                return
        elif kind.marks_grace and metadata.get("generation"):
            metadata["generation"] += 1
        metadata["deletionTimestamp"] = self._state.time_after(grace)
        if kind.marks_grace:
            metadata["deletionGracePeriodSeconds"] = grace


def _skip_admission(_: Json) -> None:
    """Admit every deletion."""


def _set_finalizers(metadata: Json, policy: str) -> None:
    if not policy:
        return
    finalizers = [one for one in metadata.get("finalizers", []) if one not in (FOREGROUND, ORPHAN)]
    if policy == "Foreground":
        finalizers.append(FOREGROUND)
    elif policy == "Orphan":
        finalizers.append(ORPHAN)
    if finalizers:
        metadata["finalizers"] = finalizers
    else:
        metadata.pop("finalizers", None)


def _response_body(kind: Kind, gone: Json) -> Json:
    if kind.returns_deleted:
        return kind.convert(gone)
    metadata = gone["metadata"]
    resource = kind.resource
    details = details_of(resource.group, resource.plural, metadata["name"]) | {
        "uid": metadata["uid"]
    }
    return {
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Success",
        "details": details,
    }


def _check_policy(options: DeleteOptions) -> None:
    policies = ("Foreground", "Background", "Orphan", "nil")
    if options.propagation_policy and options.propagation_policy not in policies:
        cause = not_supported("propagationPolicy", options.propagation_policy, policies)
        raise invalid("meta.k8s.io", "DeleteOptions", "", [cause])


def check_preconditions(kind: Kind, options: DeleteOptions, metadata: Json) -> None:
    group = kind.resource.group
    name = metadata["name"]
    if options.uid and options.uid != metadata["uid"]:
        text = (
            f"the UID in the precondition ({options.uid}) does not match the UID in record "
            f"({metadata['uid']}). The object might have been deleted and then recreated"
        )
        raise conflict(group, kind.resource.kind, name, text)
    version = metadata["resourceVersion"]
    if options.resource_version and options.resource_version != version:
        text = (
            f"the ResourceVersion in the precondition ({options.resource_version}) does not match "
            f"the ResourceVersion in record ({version}). The object might have been modified"
        )
        raise conflict(group, kind.resource.kind, name, text)
