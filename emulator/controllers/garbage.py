"""The garbage collector: background, foreground and orphan deletion by owner references."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from emulator.contracts import Caller, DeleteOptions, Json, Target, WriteOptions
from emulator.controllers.loop import WorkQueue
from emulator.deletion import FOREGROUND, ORPHAN, Deletion
from emulator.objects import Change
from emulator.state import State, collection_of
from emulator.writes import Writes

COLLECTOR = Caller(
    "system:serviceaccount:kube-system:generic-garbage-collector",
    ("system:serviceaccounts", "system:serviceaccounts:kube-system", "system:authenticated"),
    user_agent="kube-controller-manager/emulator",
)

ObjectKey = tuple[tuple[str, str], str, str]  # collection, namespace, name


@dataclass(frozen=True, slots=True)
class _Owners:
    """An object's owners by state: existing, missing, or in foreground deletion."""

    solid: int
    dangling: tuple[str, ...]
    waiting: int
    elsewhere: tuple[Json, ...] = ()  # invalid owners in another namespace


class GarbageCollector:
    """Keeps the owner graph by uid and deletes dependents."""

    def __init__(self, state: State, writes: Writes, deletion: Deletion) -> None:
        self._state = state
        self._writes = writes
        self._deletion = deletion
        self._keys: dict[str, ObjectKey] = {}  # by uid
        self._dependents: dict[str, set[str]] = {}  # owner's uid -> uids
        self.work = WorkQueue("garbage")  # uids

    def on_change(self, change: Change) -> None:
        """Update the owner graph and enqueue the objects that a change affects."""
        metadata = change.object["metadata"]
        uid: str = metadata["uid"]
        if change.previous:
            before = change.previous["metadata"].get("ownerReferences", ())
        else:
            before = ()
        for reference in before:
            self._dependents.get(reference["uid"], set()).discard(uid)
        if change.type == "DELETED":
            self._keys.pop(uid, None)
            self.work.add(*sorted(self._dependents.get(uid, ())))
            # An owner in foreground deletion may have been waiting for this dependent.
            self.work.add(*(reference["uid"] for reference in before))
            return
        self._keys[uid] = (change.collection, metadata.get("namespace", ""), metadata["name"])
        owners = metadata.get("ownerReferences", ())
        for reference in owners:
            self._dependents.setdefault(reference["uid"], set()).add(uid)
        if owners or metadata.get("deletionTimestamp"):
            self.work.add(uid)
        if metadata.get("deletionTimestamp") and FOREGROUND in metadata.get("finalizers", ()):
            self.work.add(*sorted(self._dependents.get(uid, ())))

    def reconcile(self, uid: str) -> None:
        found = self._object(uid)
        if found is not None:
            self._collect(*found)

    def _object(self, uid: str) -> tuple[Target, Json] | None:
        place = self._keys.get(uid)
        if place is None:
            return None
        (group, plural), namespace, name = place
        object_ = self._state.store.get((group, plural), namespace, name)
        if object_ is None or object_["metadata"]["uid"] != uid:
            return None
        kind = self._state.registry.find_kind(object_["apiVersion"], object_["kind"])
        if not kind:
            return None
        return (Target(kind.resource, namespace, name), object_)

    def _collect(self, target: Target, object_: Json) -> None:
        metadata = object_["metadata"]
        if metadata.get("deletionTimestamp"):
            finalizers = metadata.get("finalizers", ())
            if ORPHAN in finalizers:
                self._orphan(target, metadata)
            elif FOREGROUND in finalizers and not self._blocked(metadata["uid"]):
                self._remove(target, "finalizers", lambda one: one == FOREGROUND)
            return
        references = metadata.get("ownerReferences", [])
        if references:
            self._follow(
                target, object_, self._classify_owners(metadata.get("namespace", ""), references)
            )

    def _classify_owners(self, namespace: str, references: list[Json]) -> _Owners:
        solid = waiting = 0
        dangling: list[str] = []
        elsewhere: list[Json] = []
        for reference in references:
            kind = self._state.registry.find_kind(reference["apiVersion"], reference["kind"])
            if kind is None:
                solid += 1  # an owner of an unknown kind may still exist
                continue
            place = namespace if kind.resource.namespaced else ""
            owner = self._state.store.get(collection_of(kind.resource), place, reference["name"])
            if owner is None or owner["metadata"]["uid"] != reference["uid"]:
                dangling.append(reference["uid"])
                if reference["uid"] in self._keys:
                    elsewhere.append(reference)
                continue
            owner_metadata = owner["metadata"]
            terminating = owner_metadata.get("deletionTimestamp")
            if terminating and FOREGROUND in owner_metadata.get("finalizers", ()):
                waiting += 1
            else:
                solid += 1
        return _Owners(solid, tuple(dangling), waiting, tuple(elsewhere))

    def _follow(self, target: Target, object_: Json, owners: _Owners) -> None:
        if not owners.dangling and not owners.waiting:
            return
        if owners.solid:
            if owners.dangling:
                self._remove(target, "ownerReferences", lambda one: one["uid"] in owners.dangling)
            return
        for reference in owners.elsewhere:
            self._report(target, object_, reference)
        has_dependents = bool(self._dependents.get(object_["metadata"]["uid"]))
        finalizers = object_["metadata"].get("finalizers", ())
        if owners.waiting:
            policy = "Foreground" if has_dependents else "Background"
        elif ORPHAN in finalizers:
            policy = "Orphan"
        elif FOREGROUND in finalizers:
            policy = "Foreground"
        else:
            policy = "Background"
        self._delete(target, object_["metadata"]["uid"], policy)

    def _delete(self, target: Target, uid: str, policy: str) -> None:
        wire: Json = {"preconditions": {"uid": uid}, "propagationPolicy": policy}
        options = DeleteOptions(uid=uid, propagation_policy=policy, wire=wire)
        self._deletion.delete(COLLECTOR, target, options)

    def _blocked(self, uid: str) -> bool:
        """Return whether a dependent that blocks its owner's deletion is still there."""
        for dependent in self._dependents.get(uid, ()):
            found = self._object(dependent)
            if not found:
                continue
            _, object_ = found
            references = object_["metadata"].get("ownerReferences", ())
            if any(one["uid"] == uid and one.get("blockOwnerDeletion") for one in references):
                return True
        return False

    def _orphan(self, target: Target, metadata: Json) -> None:
        uid = metadata["uid"]
        for dependent in sorted(self._dependents.get(uid, ())):
            found = self._object(dependent)
            if found is not None:
                self._remove(found[0], "ownerReferences", lambda one: one["uid"] == uid)
        self._remove(target, "finalizers", lambda one: one == ORPHAN)

    def _remove(self, target: Target, field: str, matches: Callable[[Any], bool]) -> None:
        """Remove the matching items from a list in an object's metadata."""

        def change(object_: Json) -> None:
            items = object_["metadata"].pop(field, ())
            left = [one for one in items if not matches(one)]
            if left:
                object_["metadata"][field] = left

        self._writes.modify(COLLECTOR, target, change)

    def _report(self, target: Target, object_: Json, reference: Json) -> None:
        """Record the OwnerRefInvalidNamespace event."""
        metadata = object_["metadata"]
        now = self._state.now()
        events = self._state.registry.find("", "v1", "events").resource
        owner = (
            f"[{reference['apiVersion']}/{reference['kind']}, namespace: {target.namespace}, "
            f"name: {reference['name']}, uid: {reference['uid']}]"
        )
        body: Json = {
            "metadata": {
                "name": f"{metadata['name']}.{self._state.suffix(metadata['name'])}",
                "namespace": target.namespace,
            },
            "involvedObject": {
                "kind": object_["kind"],
                "namespace": target.namespace,
                "name": metadata["name"],
                "uid": metadata["uid"],
                "apiVersion": object_["apiVersion"],
            },
            "reason": "OwnerRefInvalidNamespace",
            "message": f'ownerRef {owner} does not exist in namespace "{target.namespace}"',
            "source": {"component": "garbage-collector-controller"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
            "type": "Warning",
            "reportingComponent": "garbage-collector-controller",
        }
        self._writes.create(COLLECTOR, Target(events, target.namespace), body, WriteOptions())
