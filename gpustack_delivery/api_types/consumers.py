"""Read-only views of ModelDeployment, Instance and InstanceType.

Other controllers own these kinds, and a cluster may lack them. Only the fields that the rules need
are read; Pod templates are kept unparsed.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json, Resource

MODEL_DEPLOYMENTS: Final = Resource(GROUP, STORED_VERSION, "modeldeployments", "ModelDeployment")
INSTANCES: Final = Resource(GROUP, STORED_VERSION, "instances", "Instance")
INSTANCE_TYPES: Final = Resource(
    GROUP, STORED_VERSION, "instancetypes", "InstanceType", namespaced=False
)


DEFAULT_MOUNT_PATH: Final = "/model"


@dataclass(frozen=True, slots=True)
class Role:
    """A deployment's role: a replica count and a Pod template, which may be empty."""

    name: str
    replicas: int = 1
    template: Json = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ModelVolume:
    """A volume that mounts an artifact in a consumer's Pod."""

    name: str
    mount_path: str
    artifact_name: str


@dataclass(frozen=True, slots=True)
class ModelDeployment:
    """A deployment: the artifact it serves, if any, its roles and their InstanceTypes."""

    metadata: Metadata
    artifact_name: str | None = None
    instance_types: tuple[str, ...] = ()
    roles: tuple[Role, ...] = ()
    mount_path: str = DEFAULT_MOUNT_PATH

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        spec = body.get("spec") or {}
        model = spec.get("model") or {}
        roles = spec.get("roles") or ()
        names = (role.get("instanceType", "") for role in roles)
        return cls(
            Metadata.from_wire(body),
            _artifact_name(model),
            tuple(name for name in names if name),
            tuple(
                Role(role.get("name", ""), role.get("replicas", 1), role.get("template") or {})
                for role in roles
            ),
            model.get("mountPath") or DEFAULT_MOUNT_PATH,
        )

    @property
    def artifact_names(self) -> tuple[str, ...]:
        """The artifacts of its namespace that it uses: one or none."""
        if not self.artifact_name:
            return ()
        return (self.artifact_name,)


@dataclass(frozen=True, slots=True)
class Instance:
    """An instance: the artifacts among its additional volumes, and its one Pod's template."""

    metadata: Metadata
    artifact_names: tuple[str, ...] = ()
    volumes: tuple[ModelVolume, ...] = ()
    template: Json = field(default_factory=dict)

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        spec = body.get("spec") or {}
        volumes = []
        for volume in spec.get("additionalVolumes") or ():
            artifact = _artifact_name(volume.get("model"))
            if artifact:
                mount_path = volume.get("mountPath") or DEFAULT_MOUNT_PATH
                volumes.append(ModelVolume(volume.get("name", ""), mount_path, artifact))
        names = tuple(volume.artifact_name for volume in volumes)
        return cls(Metadata.from_wire(body), names, tuple(volumes), spec.get("template") or {})


@dataclass(frozen=True, slots=True)
class InstanceType:
    """A class of nodes, selected by an accelerator group or else a general (CPU) group."""

    metadata: Metadata
    acceleratable: bool = False
    accelerator_group: str = ""
    general_group: str = ""
    os: str = ""
    arch: str = ""

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        spec = body.get("spec") or {}
        return cls(
            Metadata.from_wire(body),
            bool(spec.get("acceleratable")),
            spec.get("acceleratorGroup", ""),
            spec.get("generalGroup", ""),
            spec.get("os", ""),
            spec.get("arch", ""),
        )


def _artifact_name(model: Mapping[str, Any] | None) -> str | None:
    reference = (model or {}).get("artifactRef") or {}
    return reference.get("name") or None
