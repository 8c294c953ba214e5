"""Computes a ModelStore's status: node count, capacity and overlap with other stores."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gpustack_delivery.api_types.conditions import FALSE, TRUE, Condition, assign
from gpustack_delivery.api_types.node_store import NodeModelStore, NodeStoreSpec
from gpustack_delivery.api_types.stores import (
    READY,
    SELECTOR_OVERLAP,
    ModelStore,
    PoolCapacity,
    StoreSpec,
    StoreStatus,
)
from gpustack_delivery.decisions.messages import INVALID_SELECTOR, abbreviate
from gpustack_delivery.decisions.node.configuration import winner
from gpustack_delivery.decisions.setting_parsers import MIN_PLAUSIBLE_BANDWIDTH


@dataclass(frozen=True, slots=True)
class PoolNode:
    """A node's labels, whether it runs the plugin, and its NodeModelStore."""

    labels: Mapping[str, str]
    has_plugin: bool
    store: NodeModelStore | None = None


def describe(
    store: ModelStore, others: Sequence[ModelStore], nodes: Mapping[str, PoolNode], now: float
) -> StoreStatus:
    """Compute a ModelStore's status: its nodes, their total capacity, and any overlap.

    `decisions.node.configuration` applies the store's overrides to the nodes.

    Rule: MP-RES-03.

    Args:
        store: the store with the status it has.
        others: every other store.
        nodes: every node by name, except terminating ones.
        now: seconds since the epoch.
    """
    matched = {
        name: node for name, node in nodes.items() if store.spec.node_selector.matches(node.labels)
    }
    overlapping: set[str] = set()
    lost: set[str] = set()
    pending: list[str] = []
    for name, node in sorted(matched.items()):
        sharing = [other for other in others if other.spec.node_selector.matches(node.labels)]
        overlapping |= {other.metadata.name for other in sharing}
        first = winner([store, *sharing], node.labels)
        if first is not None and first.metadata.name != store.metadata.name:
            lost.add(first.metadata.name)
        elif not _applied(store, node):
            pending.append(name)
    reported = [node.store.status.capacity for node in matched.values() if node.store]
    reported = [capacity for capacity in reported if capacity.total_bytes]
    conditions = store.status.conditions
    for condition in (_ready(store, len(matched), lost, pending), _overlap(overlapping)):
        conditions = assign(conditions, condition, now=now)
    total = None
    if reported:
        total = PoolCapacity(
            total_bytes=sum(capacity.total_bytes for capacity in reported),
            stored_bytes=sum(capacity.stored_bytes for capacity in reported),
        )
    return StoreStatus(nodes=len(matched), capacity=total, conditions=conditions)


def _applied(store: ModelStore, node: PoolNode) -> bool:
    """Return whether a node has the store's overrides; one without the plugin needs none."""
    if node.store is None:
        return not node.has_plugin
    return has_overrides(node.store.spec, store)


def has_overrides(spec: NodeStoreSpec, store: ModelStore) -> bool:
    """Return whether a node's spec reflects a store's overrides."""
    return spec.store == store.metadata.name and _follows(spec, store.spec)


def _follows(spec: NodeStoreSpec, overrides: StoreSpec) -> bool:
    stated = (
        (overrides.watermarks, spec.watermarks),
        (overrides.concurrency, spec.download.concurrency),
        (overrides.bytes_per_second, spec.download.bytes_per_second),
    )
    return all(wanted is None or wanted == found for wanted, found in stated)


def _ready(store: ModelStore, matched: int, lost: set[str], pending: Sequence[str]) -> Condition:
    if not store.spec.node_selector.is_valid:
        return Condition(READY, FALSE, "SelectorInvalid", INVALID_SELECTOR)
    if not matched:
        return Condition(READY, TRUE, "NoNodes", "no node has the labels of nodeSelector")
    if lost:
        message = (
            f"{abbreviate(sorted(lost))} sorts first by name and takes precedence on some nodes"
        )
        return Condition(READY, FALSE, "Overridden", message)
    if pending:
        message = f"{len(pending)} of {matched} nodes do not have the overrides yet"
        return Condition(READY, FALSE, "Applying", f"{message}: {abbreviate(pending)}")
    message = f"its nodes, {matched} in all, have the overrides"
    speed = store.spec.bytes_per_second or 0
    if 0 < speed < MIN_PLAUSIBLE_BANDWIDTH:
        message += f"; each downloads {speed} bytes per second: 100 MiB are 104857600"
    return Condition(READY, TRUE, "Applied", message)


def _overlap(overlapping: set[str]) -> Condition:
    """Return the `SelectorOverlap` condition, given the other stores that select the same nodes.

    Rule: MP-RES-03.
    """
    if not overlapping:
        return Condition(SELECTOR_OVERLAP, FALSE, "Exclusive", "no other store selects its nodes")
    names = abbreviate(sorted(overlapping))
    message = f"also selected by {names}; the first name in the alphabet wins the nodes"
    return Condition(SELECTOR_OVERLAP, TRUE, "SharedNodes", message)
