"""ModelPrefetch: a request to download an artifact to nodes before any Pod mounts it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self

from gpustack_delivery.api_types.conditions import Conditions
from gpustack_delivery.api_types.duration import parse_duration
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.selector import Selector
from gpustack_delivery.api_types.wire import Wire, optional

PROGRESSING: Final = "Progressing"
AVAILABLE: Final = "Available"
DEGRADED: Final = "Degraded"
LAPSED: Final = "Lapsed"
LABEL_PREFETCH: Final = "worker.gpustack.ai/model-prefetch"
LABEL_DIGEST: Final = "worker.gpustack.ai/model-prefetch-digest"


@dataclass(frozen=True, slots=True)
class Placement:
    """Target nodes by InstanceTypes or labels; if empty, by the artifact's deployments.

    `has_accelerator_types` marks a placement that was written for a later gpustack-operator.
    """

    instance_types: tuple[str, ...] = ()
    node_selector: Selector | None = None
    has_accelerator_types: bool = False

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a placement."""
        return cls(
            tuple(wire.get("instanceTypes") or ()),
            optional(Selector.from_wire, wire.get("nodeSelector")),
            wire.get("acceleratorTypes") is not None,
        )


@dataclass(frozen=True, slots=True)
class Retention:
    """Whether copies are pinned, and their TTL after the last use (None: unlimited)."""

    pinned: bool = False
    ttl_seconds: float | None = None

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a retention.

        Raises:
            ValueError: the TTL is not a duration.
        """
        ttl = wire.get("ttlAfterLastUse")
        ttl_seconds = parse_duration(ttl) if ttl else None
        return cls(bool(wire.get("pinned")), ttl_seconds)


@dataclass(frozen=True, slots=True)
class PrefetchSpec:
    """A prefetch's spec; `min_ready` 0 means every target."""

    artifact_name: str
    binding_name: str
    placement: Placement = Placement()
    min_ready: int = 0
    retention: Retention = Retention()

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a spec."""
        return cls(
            (wire.get("artifactRef") or {}).get("name", ""),
            (wire.get("bindingRef") or {}).get("name", ""),
            Placement.from_wire(wire.get("placement") or {}),
            wire.get("minReady", 0),
            Retention.from_wire(wire.get("retention") or {}),
        )


@dataclass(frozen=True, slots=True)
class PrefetchStatus(Wire):
    """A prefetch's status.

    `lapsed_nodes` records the copies whose TTL expired under the observed generation, because a
    node stops reporting a copy once it is collected.
    """

    desired_nodes: int = 0
    ready_nodes: int = 0
    downloading_nodes: int = 0
    lapsed_nodes: tuple[str, ...] = ()
    observed_generation: int = 0
    conditions: Conditions = ()


@dataclass(frozen=True, slots=True)
class ModelPrefetch:
    """A ModelPrefetch as the API server holds it."""

    metadata: Metadata
    spec: PrefetchSpec
    status: PrefetchStatus = field(default_factory=PrefetchStatus)

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        return cls(
            Metadata.from_wire(body),
            PrefetchSpec.from_wire(body.get("spec") or {}),
            PrefetchStatus.from_wire(body.get("status") or {}),
        )
