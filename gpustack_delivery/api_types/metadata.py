"""The fields of ObjectMeta that the worker and the plugin use."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

from gpustack_delivery.api_types.resources import Json, Resource
from gpustack_delivery.api_types.wire import Always, Wire


@dataclass(frozen=True, slots=True)
class OwnerReference(Wire):
    """An entry of `metadata.ownerReferences`."""

    api_version: Always[str] = ""
    kind: Always[str] = ""
    name: Always[str] = ""
    uid: Always[str] = ""
    controller: bool = False


@dataclass(frozen=True, slots=True)
class Metadata:
    """An object's metadata; `terminating` means that it has a deletionTimestamp."""

    name: str
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""
    generation: int = 0
    terminating: bool = False
    finalizers: tuple[str, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    owners: tuple[OwnerReference, ...] = ()

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read the metadata of a whole object."""
        metadata = body.get("metadata") or {}
        return cls(
            name=metadata.get("name", ""),
            namespace=metadata.get("namespace", ""),
            uid=metadata.get("uid", ""),
            resource_version=metadata.get("resourceVersion", ""),
            generation=metadata.get("generation", 0),
            terminating=bool(metadata.get("deletionTimestamp")),
            finalizers=tuple(metadata.get("finalizers") or ()),
            labels=dict(metadata.get("labels") or {}),
            owners=tuple(
                OwnerReference.from_wire(owner) for owner in metadata.get("ownerReferences") or ()
            ),
        )

    @property
    def key(self) -> tuple[str, str]:
        """Return namespace and name; the namespace is empty for a cluster-scoped object."""
        return self.namespace, self.name

    def as_controller(self, resource: Resource) -> Json:
        """Return the owner reference that makes this object the controller of another."""
        kind = resource.api_version, resource.kind
        return OwnerReference(*kind, self.name, self.uid, controller=True).to_wire()
