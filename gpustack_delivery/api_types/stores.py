"""ModelStore, a node pool's cache policy, and ModelStoreBinding, a namespace's quota in it.

Both belong to the administrator; the worker writes their status.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, Final, Self

from gpustack_delivery.api_types.conditions import Conditions
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.node_store import Watermarks
from gpustack_delivery.api_types.quantity import format_binary, parse_bytes
from gpustack_delivery.api_types.selector import Selector
from gpustack_delivery.api_types.wire import Always, Format, Wire, optional

READY: Final = "Ready"
SELECTOR_OVERLAP: Final = "SelectorOverlap"
OVER_QUOTA: Final = "OverQuota"


@dataclass(frozen=True, slots=True)
class StoreSpec:
    """A pool's overrides, field by field; None keeps the cluster default.

    `bytes_per_second` 0 is an override too: unlimited on this pool.
    """

    node_selector: Selector
    watermarks: Watermarks | None = None
    concurrency: int | None = None
    bytes_per_second: int | None = None

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a spec."""
        download = wire.get("download") or {}
        return cls(
            Selector.from_wire(wire.get("nodeSelector") or {}),
            optional(Watermarks.from_wire, wire.get("watermarks")),
            download.get("concurrency"),
            download.get("bytesPerSecond"),
        )


@dataclass(frozen=True, slots=True)
class PoolCapacity(Wire):
    """The sizes of a pool's filesystems and of the caches in them, summed over its nodes."""

    total_bytes: Always[int] = 0
    stored_bytes: Always[int] = 0


@dataclass(frozen=True, slots=True)
class StoreStatus(Wire):
    """A pool's node count and cache capacity, which is None until a node reports."""

    nodes: int = 0
    capacity: PoolCapacity | None = None
    conditions: Conditions = ()


@dataclass(frozen=True, slots=True)
class ModelStore:
    """A ModelStore as the API server holds it."""

    metadata: Metadata
    spec: StoreSpec
    status: StoreStatus = field(default_factory=StoreStatus)

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        return cls(
            Metadata.from_wire(body),
            StoreSpec.from_wire(body.get("spec") or {}),
            StoreStatus.from_wire(body.get("status") or {}),
        )


class BindingPhase(StrEnum):
    """A binding's `status.phase`."""

    READY = "Ready"
    OVER_QUOTA = "OverQuota"
    ERROR = "Error"


@dataclass(frozen=True, slots=True)
class BindingSpec:
    """A binding's stores, its quota in bytes, and whether it allows pinning."""

    store_names: tuple[str, ...]
    quota_bytes: int
    allow_pinned: bool = False

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> Self:
        """Read a spec.

        Raises:
            ValueError: the quota is not a quantity.
        """
        return cls(
            tuple(ref.get("name", "") for ref in wire.get("storeRefs") or ()),
            parse_bytes((wire.get("quota") or {}).get("bytes", 0)),
            bool(wire.get("allowPinned")),
        )


@dataclass(frozen=True, slots=True)
class BindingStatus(Wire):
    """A binding's status; `used_bytes` is None if the usage is unknown."""

    phase: BindingPhase | None = None
    phase_message: str = ""
    used_bytes: Annotated[int | None, Format(parse_bytes, format_binary)] = None
    conditions: Conditions = ()


@dataclass(frozen=True, slots=True)
class ModelStoreBinding:
    """A ModelStoreBinding as the API server holds it."""

    metadata: Metadata
    spec: BindingSpec
    status: BindingStatus = field(default_factory=BindingStatus)

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Parse the Kubernetes object from its JSON."""
        return cls(
            Metadata.from_wire(body),
            BindingSpec.from_wire(body.get("spec") or {}),
            BindingStatus.from_wire(body.get("status") or {}),
        )
