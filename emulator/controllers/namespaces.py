"""The namespace controller."""

from collections import Counter
from dataclasses import replace

from emulator.contracts import (
    Caller,
    DeleteOptions,
    Json,
    ListOptions,
    Target,
    WriteOptions,
    new_condition,
)
from emulator.controllers.loop import WorkQueue
from emulator.deletion import Deletion
from emulator.errors import ApiError
from emulator.objects import Change
from emulator.state import State, collection_of
from emulator.writes import Writes

CONTROLLER = Caller(
    "system:serviceaccount:kube-system:namespace-controller",
    ("system:serviceaccounts", "system:serviceaccounts:kube-system", "system:authenticated"),
    user_agent="kube-controller-manager/emulator",
)
_ROOT_CA_TEXT = (
    "Contains a CA bundle that can be used to verify the kube-apiserver when using internal "
    "endpoints such as the internal service IP or kubernetes.default.svc. No other usage is "
    "guaranteed across distributions of Kubernetes clusters."
)


_HEALTHY = {
    "NamespaceDeletionDiscoveryFailure": (
        "ResourcesDiscovered",
        "All resources successfully discovered",
    ),
    "NamespaceDeletionGroupVersionParsingFailure": (
        "ParsedGroupVersions",
        "All legacy kube types successfully parsed",
    ),
    "NamespaceDeletionContentFailure": (
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ),
    "NamespaceContentRemaining": ("ContentRemoved", "All content successfully removed"),
    "NamespaceFinalizersRemaining": (
        "ContentHasNoFinalizers",
        "All content-preserving finalizers finished",
    ),
}
"""Conditions of a terminating namespace, and what they say when all is well."""


class NamespaceController:
    """Populates new namespaces and empties terminating ones."""

    def __init__(self, state: State, writes: Writes, deletion: Deletion) -> None:
        self._state = state
        self._writes = writes
        self._deletion = deletion
        self.work = WorkQueue("namespaces")
        self._resource = state.registry.find("", "v1", "namespaces").resource

    def populate(self, name: str, root_ca: str) -> None:
        """Give a new namespace its default ServiceAccount and the server's CA."""
        accounts = self._state.registry.find("", "v1", "serviceaccounts").resource
        body: Json = {"metadata": {"name": "default"}}
        self._writes.create(CONTROLLER, Target(accounts, name), body, WriteOptions())
        if root_ca:
            maps = self._state.registry.find("", "v1", "configmaps").resource
            annotations = {"kubernetes.io/description": _ROOT_CA_TEXT}
            metadata = {"name": "kube-root-ca.crt", "annotations": annotations}
            body = {"metadata": metadata, "data": {"ca.crt": root_ca}}
            self._writes.create(CONTROLLER, Target(maps, name), body, WriteOptions())

    def on_change(self, change: Change) -> None:
        """Enqueue a terminating namespace when it or its content changes."""
        if change.collection == ("", "namespaces"):
            if change.type != "DELETED" and change.object["metadata"].get("deletionTimestamp"):
                self.work.add(change.object["metadata"]["name"])
        elif change.namespace:
            namespace = self._state.store.get(("", "namespaces"), "", change.namespace)
            if namespace is not None and namespace["metadata"].get("deletionTimestamp"):
                self.work.add(change.namespace)

    def reconcile(self, name: str) -> None:
        """Empty a namespace that terminates, as far as finalizers allow."""
        if self._state.store.get(("", "namespaces"), "", name) is None:
            return
        for kind in self._state.registry.kinds():
            if not kind.resource.namespaced or "deletecollection" not in kind.resource.verbs:
                continue
            target = Target(kind.resource, name)
            try:
                self._deletion.delete_collection(CONTROLLER, target, ListOptions(), DeleteOptions())
            except ApiError as error:
                if error.code != 404:  # 404: its CRD was deleted, with all objects
                    raise
        conditions = self._conditions(name)
        target = Target(self._resource, "", name)
        if all(one["status"] == "False" for one in conditions):
            finalize = replace(target, subresource="finalize")
            self._writes.modify(CONTROLLER, finalize, _release)
        else:
            status = replace(target, subresource="status")
            self._writes.modify(CONTROLLER, status, lambda held: _report(held, conditions))

    def _conditions(self, name: str) -> list[Json]:
        """Return the conditions of a terminating namespace."""
        left, held = self._remaining_content(name)
        problems = {}
        if left:
            message = f"Some resources are remaining: {left}"
            problems["NamespaceContentRemaining"] = ("SomeResourcesRemain", message)
        if held:
            message = f"Some content in the namespace has finalizers remaining: {held}"
            problems["NamespaceFinalizersRemaining"] = ("SomeFinalizersRemain", message)
        conditions = []
        for type_, healthy in _HEALTHY.items():
            status = "True" if type_ in problems else "False"
            reason, message = problems.get(type_, healthy)
            conditions.append(new_condition(type_, status, reason, message, self._state.now()))
        return conditions

    def _remaining_content(self, name: str) -> tuple[str, str]:
        """Describe the remaining resources and finalizers of a namespace."""
        remaining: dict[str, int] = {}
        finalizers: Counter[str] = Counter()
        # Events of both groups are one collection, and count once.
        kinds = {collection_of(one.resource): one for one in reversed(self._state.registry.kinds())}
        for key, kind in reversed(kinds.items()):
            if not kind.resource.namespaced:
                continue
            objects = self._state.store.all(key, name)
            if objects:
                remaining[f"{kind.resource.plural}.{kind.resource.group}"] = len(objects)
            for object_ in objects:
                finalizers.update(object_["metadata"].get("finalizers", ()))
        left = [f"{what} has {count} resource instances" for what, count in remaining.items()]
        held = [f"{what} in {count} resource instances" for what, count in finalizers.items()]
        return ", ".join(left), ", ".join(sorted(held))


def _report(namespace: Json, conditions: list[Json]) -> None:
    """Set the conditions; unchanged ones keep their lastTransitionTime."""
    before = {one["type"]: one for one in namespace["status"].get("conditions", ())}
    for condition in conditions:
        known = before.get(condition["type"])
        if known is not None and known["message"] == condition["message"]:
            condition["lastTransitionTime"] = known["lastTransitionTime"]
    namespace["status"]["conditions"] = conditions


def _release(namespace: Json) -> None:
    namespace["spec"].pop("finalizers", None)
