"""Mutants that miss one kind of update, and act on it only when another event wakes them.

They survive a test whose change follows an earlier event too closely.
"""

from typing import Any

from gpustack_delivery.worker.controllers.artifacts import Artifacts
from gpustack_delivery.worker.controllers.bindings import Bindings
from gpustack_delivery.worker.controllers.node_stores import NodeStores
from gpustack_delivery.worker.controllers.prefetches import Prefetches
from gpustack_delivery.worker.controllers.shares import Shares
from gpustack_delivery.worker.controllers.shares.targets import TargetNodes
from gpustack_delivery.worker.controllers.stores import Stores
from tests.mutants.seams import Overridden, Patch, breaks, do_nothing, wrapping


def _pass_no_update(patch: Patch, owner: type, listener: str) -> None:
    """Tell a listener only of objects that are created or deleted."""
    original = getattr(owner, listener)

    def listen(self: Any, key: Any, old: Any, new: Any) -> None:
        if old is None or new is None:
            original(self, key, old, new)

    patch.setattr(owner, listener, listen)


@breaks("MP-PLC-01", "MP-PLC-02")
@wrapping(TargetNodes, "_node_changed")
def is_not_woken_by_a_label(original: Any, self: Any, key: Any, old: Any, new: Any) -> None:
    original(Overridden(self, _notify=do_nothing) if old and new else self, key, old, new)


@breaks("MP-PLC-01", "MP-PLC-03")
@wrapping(TargetNodes, "_invalidate")
def is_not_woken_by_types_or_deployments(original: Any, self: Any, namespace: Any = None) -> None:
    original(Overridden(self, _notify=do_nothing), namespace)


@breaks("MP-PIN-01")
def is_not_woken_by_a_binding(patch: Patch) -> None:
    patch.setattr(Shares, "_binding_changed", do_nothing)


@breaks("MP-POD-01")
def is_not_woken_by_a_failed_pod(patch: Patch) -> None:
    _pass_no_update(patch, Prefetches, "_pod_changed")


@breaks("MP-STA-01")
def is_not_woken_by_another_state(patch: Patch) -> None:
    _pass_no_update(patch, Prefetches, "_entry_changed")
    _pass_no_update(patch, Shares, "_entry_changed")


@breaks("MP-BUD-04")
def is_not_woken_by_a_larger_quota(patch: Patch) -> None:
    _pass_no_update(patch, Bindings, "_binding_changed")
    _pass_no_update(patch, Shares, "_binding_changed")


@breaks("MP-RES-01")
def is_not_woken_by_a_nodes_capacity(patch: Patch) -> None:
    _pass_no_update(patch, Stores, "_report_changed")


@breaks("MP-RES-03")
def is_not_woken_by_a_new_overlap(patch: Patch) -> None:
    _pass_no_update(patch, Stores, "_node_changed")
    _pass_no_update(patch, Stores, "_report_changed")


@breaks("MP-RES-02")
def is_not_woken_by_a_stores_overrides(patch: Patch) -> None:
    _pass_no_update(patch, NodeStores, "_pool_changed")


@breaks("AR-RES-07")
def is_not_woken_by_a_nodes_progress(patch: Patch) -> None:
    _pass_no_update(patch, Artifacts, "_entry_changed")


@breaks("AR-CLM-01")
def is_not_woken_by_a_claim(patch: Patch) -> None:
    patch.setattr(Artifacts, "_claim_changed", do_nothing)
