"""The automatically managed APIServices of built-in groups and CRDs."""

from emulator.client import Client
from emulator.contracts import Json, condition_of
from emulator.discovery.lists import GROUP_PRIORITIES
from emulator.objects import ObjectStore

DEFINITIONS = ("apiextensions.k8s.io", "customresourcedefinitions")
CUSTOM_GROUP_PRIORITY = 1000
CUSTOM_VERSION_PRIORITY = 100
_MANAGED = "kube-aggregator.kubernetes.io/automanaged"


class LocalServices:
    """Creates and deletes the APIServices of built-in groups and CRDs."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._store: ObjectStore = client.api.store

    def install(self) -> None:
        """Create the APIServices of the built-in groups."""
        served = {(one.group, one.version) for one in self._client.api.resources()}
        for group, version in sorted(served):
            priority = GROUP_PRIORITIES.get(group)
            if priority:
                version_priority = 15 if group else 1
                self._create(group, version, "onstart", (priority, version_priority))

    def names_for(self, definition: Json) -> list[str]:
        """Return the names of the APIServices of a CRD."""
        spec = definition["spec"]
        return [f"{one['name']}.{spec['group']}" for one in spec["versions"]]

    def reconcile(self, name: str) -> None:
        """Create or delete a local APIService, by whether a CRD serves it. Raises ApiError."""
        version, _, group = name.partition(".")
        found = self._store.get(("apiregistration.k8s.io", "apiservices"), "", name)
        wanted = self._declared(group, version)
        if wanted and found is None:
            priorities = (CUSTOM_GROUP_PRIORITY, CUSTOM_VERSION_PRIORITY)
            self._create(group, version, "true", priorities)
        elif found is not None and not wanted and _is_automanaged(found):
            self._client.delete("apiregistration.k8s.io/v1", "APIService", name)

    def _declared(self, group: str, version: str) -> bool:
        """Return whether an established CRD serves this version."""
        for definition in self._store.all(DEFINITIONS):
            spec = definition["spec"]
            if spec["group"] != group:
                continue
            if condition_of(definition, "Established")["status"] != "True":
                continue
            if any(one["name"] == version and one.get("served") for one in spec["versions"]):
                return True
        return False

    def _create(self, group: str, version: str, managed: str, priorities: tuple[int, int]) -> None:
        self._client.create(
            {
                "apiVersion": "apiregistration.k8s.io/v1",
                "kind": "APIService",
                "metadata": {"name": f"{version}.{group}", "labels": {_MANAGED: managed}},
                "spec": {
                    "group": group,
                    "version": version,
                    "groupPriorityMinimum": priorities[0],
                    "versionPriority": priorities[1],
                },
            }
        )


def _is_automanaged(api_service: Json) -> bool:
    labels = api_service["metadata"].get("labels") or {}
    return labels.get(_MANAGED) == "true"
