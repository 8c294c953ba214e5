"""ModelGrant: an administrator's permission for one namespace to use one model by its digest."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Self

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import MODEL_GRANTS, Json
from gpustack_delivery.api_types.wire import Key, Wire

UPLOADED_TO: Final = "worker.gpustack.ai/uploaded-to"
"""The annotation with the node that `upload` has chosen. No status lists an unfinished import."""


def uploaded_to(grants: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the nodes that the annotations of these grants name."""
    annotations = (grant["metadata"].get("annotations") or {} for grant in grants)
    return {one[UPLOADED_TO] for one in annotations if UPLOADED_TO in one}


@dataclass(frozen=True, slots=True)
class GrantSpec(Wire):
    """Who is granted which model."""

    namespace: str
    manifest_digest: str

    def to_object(self) -> Json:
        """Return a new ModelGrant. Its name follows from the spec, so it is created only once."""
        name = f"{self.namespace}-{self.manifest_digest.removeprefix('sha256:')[:16]}"
        return MODEL_GRANTS.type_meta | {"metadata": {"name": name}, "spec": self.to_wire()}


@dataclass(frozen=True, slots=True)
class GrantStatus(Wire):
    """The UID of the namespace that a grant ends with; None until that namespace exists."""

    namespace_uid: Annotated[str | None, Key("namespaceUID")] = None


@dataclass(frozen=True, slots=True)
class ModelGrant:
    """A ModelGrant as the API server holds it."""

    metadata: Metadata
    spec: GrantSpec
    status: GrantStatus = field(default_factory=GrantStatus)

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        return cls(
            Metadata.from_wire(body),
            GrantSpec.from_wire(body.get("spec") or {}),
            GrantStatus.from_wire(body.get("status") or {}),
        )
