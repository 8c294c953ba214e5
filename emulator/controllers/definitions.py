"""The CRD controller: accepts names, establishes a CRD, and finalizes it.

A CRD is established synchronously, so that its creator can use it at once.
"""

from emulator.contracts import Caller, DeleteOptions, Json, ListOptions, Target, new_condition
from emulator.controllers.loop import WorkQueue
from emulator.deletion import Deletion
from emulator.kinds.custom import Custom
from emulator.kinds.definitions import CLEANUP, terminate
from emulator.objects import Change
from emulator.state import State
from emulator.writes import Writes

CONTROLLER = Caller("system:apiserver", ("system:masters",), user_agent="kube-apiserver/emulator")
_COLLECTION = ("apiextensions.k8s.io", "customresourcedefinitions")
_CONFLICTS = (
    ("listKind", "ListKindConflict"),
    ("kind", "KindConflict"),
    ("singular", "SingularConflict"),
)
_IN_PROGRESS = ("InstanceDeletionInProgress", "CustomResource deletion is in progress")


class DefinitionController:
    """Establishes and finalizes CRDs."""

    def __init__(self, state: State, writes: Writes, deletion: Deletion) -> None:
        self._state = state
        self._writes = writes
        self._deletion = deletion
        self._resource = state.registry.find(*_COLLECTION[:1], "v1", _COLLECTION[1]).resource
        self.work = WorkQueue("definitions")

    def establish(self, name: str) -> None:
        """Check a CRD's names for conflicts, update its status, and serve it if they are free."""
        definition = self._state.store.get(_COLLECTION, "", name)
        if definition is None:
            return
        conflict = self._conflict(definition)
        names = definition["spec"]["names"]
        status = definition.get("status") or {}
        if conflict is None:
            accepted = names
        else:
            accepted = {"plural": names["plural"], "kind": ""}
        conditions = self._conditions(status.get("conditions") or [], conflict)
        stored = list(status.get("storedVersions") or [])
        stored += [
            one["name"]
            for one in definition["spec"]["versions"]
            if one.get("storage") and one["name"] not in stored
        ]
        target = Target(self._resource, "", name, "status")

        def change(current: Json) -> None:
            current["status"] = {
                "conditions": conditions,
                "acceptedNames": dict(accepted),
                "storedVersions": stored,
            }

        self._writes.modify(CONTROLLER, target, change)
        if conflict is None:
            self.serve(name)

    def serve(self, name: str) -> None:
        """Serve the stored CRD, if it still exists; a terminating one refuses creates."""
        with self._state.store.lock:
            definition = self._state.store.get(_COLLECTION, "", name)
            if definition is not None:
                self._serve_as(definition)

    def _serve_as(self, definition: Json) -> None:
        spec = definition["spec"]
        terminating = bool(definition["metadata"].get("deletionTimestamp"))
        key = (spec["group"], spec["names"]["plural"])
        if terminating and self._state.store.collection(key) is None:
            return
        served = [version for version in spec["versions"] if version.get("served")]
        unconverted = []
        if spec.get("conversion", {}).get("strategy") == "Webhook":
            # Only the storage version is served without a call to the webhook.
            unconverted = [version["name"] for version in served if not version.get("storage")]
            served = [version for version in served if version.get("storage")]
        kinds = [
            Custom(definition, version, self._state.features, terminating=terminating)
            for version in served
        ]
        self._state.store.open(key)
        self._state.registry.replace(*key, kinds, unconverted)
        for version, kind in zip(served, kinds, strict=True):
            if version.get("storage"):
                # A real server prunes and defaults on read, so stored objects change too.
                self._state.store.rewrite(key, kind.reread)

    def _conflict(self, definition: Json) -> tuple[str, str] | None:
        """Return a reason and message if another CRD of the group uses one of the names."""
        spec = definition["spec"]
        for other in self._state.store.all(_COLLECTION):
            same = other["metadata"]["name"] == definition["metadata"]["name"]
            if same or other["spec"]["group"] != spec["group"]:
                continue
            taken = (other.get("status") or {}).get("acceptedNames") or {}
            for part, reason in _CONFLICTS:
                name = spec["names"].get(part)
                if name and name == taken.get(part):
                    return reason, f'"{name}" is already in use'
        return None

    def _conditions(self, before: list[Json], conflict: tuple[str, str] | None) -> list[Json]:
        if conflict is None:
            wanted = [
                ("NamesAccepted", "True", "NoConflicts", "no conflicts found"),
                (
                    "Established",
                    "True",
                    "InitialNamesAccepted",
                    "the initial names have been accepted",
                ),
            ]
        else:
            wanted = [
                ("NamesAccepted", "False", *conflict),
                ("Established", "False", "NotAccepted", "not all names are accepted"),
            ]
        known = {one["type"]: one for one in before}
        conditions = []
        for type_, status, reason, message in wanted:
            current = known.pop(type_, None)
            if current is not None and current["status"] == status:
                since = current["lastTransitionTime"]
            else:
                since = self._state.now()
            conditions.append(new_condition(type_, status, reason, message, since))
        return [*conditions, *known.values()]

    def on_change(self, change: Change) -> None:
        """Enqueue terminating CRDs and the CRDs of deleted objects."""
        if change.collection == _COLLECTION:
            if change.type != "DELETED" and CLEANUP in change.object["metadata"].get(
                "finalizers", ()
            ):
                self.work.add(change.object["metadata"]["name"])
        elif change.type == "DELETED":
            self.work.add(f"{change.collection[1]}.{change.collection[0]}")

    def reconcile(self, name: str) -> None:
        """Delete the objects of a terminating CRD, then remove its finalizer."""
        definition = self._state.store.get(_COLLECTION, "", name)
        if definition is not None and CLEANUP in definition["metadata"].get("finalizers", ()):
            self._clean(name, definition)

    def _clean(self, name: str, definition: Json) -> None:
        spec = definition["spec"]
        key = (spec["group"], spec["names"]["plural"])
        served = [one for one in self._state.registry.kinds() if one.resource.collection == key]
        if self._state.store.all(key) and served:
            status = Target(self._resource, "", name, "status")
            now = self._state.now()
            self._writes.modify(
                CONTROLLER, status, lambda current: terminate(current, now, *_IN_PROGRESS)
            )
            target = Target(served[0].resource)
            self._deletion.delete_collection(CONTROLLER, target, ListOptions(), DeleteOptions())

        def release(current: Json) -> None:
            left = [one for one in current["metadata"].get("finalizers", ()) if one != CLEANUP]
            current["metadata"]["finalizers"] = left

        with self._state.store.lock:
            if self._state.store.all(key):
                return
            self._state.registry.replace(*key, ())
            self._state.store.drop(key)
        self._writes.modify(CONTROLLER, Target(self._resource, "", name), release)
