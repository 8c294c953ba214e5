"""Chooses the nodes to which `upload` offers a model."""

from gpustack_delivery.api_types.conditions import holds
from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.node_store import CAPACITY_LOW, READY, NodeModelStore
from gpustack_delivery.api_types.resources import NODES
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.fleet.plugins import Plugins
from gpustack_delivery.decisions.health import mountable_models
from gpustack_delivery.decisions.node.capacity import reported_watermarks
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.errors import DeliveryError
from gpustack_delivery.ports import Kube


def rank_nodes(kube: Kube, plugins: Plugins, manifest: Manifest, earlier: set[str]) -> list[str]:
    """Return the nodes that have the model, then those of `earlier` runs, then the others by room.

    Raises:
        DeliveryError: there is none.
    """
    objects = ClusterObjects(kube)
    reached = plugins.pods.keys() - objects.down
    stores = {name: store for name, store in objects.stores.items() if name in reached}
    holders = [
        name
        for name, store in stores.items()
        if any(entry.digest == manifest.digest for entry in mountable_models(store))
    ]
    # A cordoned node may be about to leave, and would take the only copy with it.
    cordoned = {
        one["metadata"]["name"] for one in objects.all(NODES) if one["spec"].get("unschedulable")
    }
    usable = [
        name
        for name in sorted(stores.keys() - cordoned - objects.troubles.keys())
        if _takes_models(stores[name])
    ]
    # No status says how much of the model these have already, so only they know whether it fits.
    begun = [name for name in usable if name in earlier]
    fitting = [
        name
        for name in usable
        if _free_bytes(stores[name]) + _unused_bytes(stores[name]) >= manifest.size_bytes
    ]
    fitting.sort(key=lambda name: _free_bytes(stores[name]), reverse=True)
    if not (holders or begun or fitting):
        raise DeliveryError(
            f"no node in service has room for {format_size(manifest.size_bytes)}: "
            "`gpustack-delivery models -A --by node` shows what fills them"
        )
    return list(dict.fromkeys([*holders, *begun, *fitting]))


def _takes_models(store: NodeModelStore) -> bool:
    """Accept a report on an earlier spec too, since each upload's grant changes the node's spec."""
    conditions = store.status.conditions
    return holds(conditions, READY) and not holds(conditions, CAPACITY_LOW)


def _free_bytes(store: NodeModelStore) -> int:
    """Estimate the room below the high watermark. The node itself has the last word."""
    capacity = store.status.capacity
    free_percent = reported_watermarks(store).high_percent - capacity.used_percent
    return capacity.total_bytes * free_percent // 100


def _unused_bytes(store: NodeModelStore) -> int:
    unused = (entry for entry in mountable_models(store) if not entry.referenced)
    spared = {*store.spec.pinned, *store.spec.kept}
    return sum(entry.size_bytes for entry in unused if entry.digest not in spared)
