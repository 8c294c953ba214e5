"""The ModelStore controller writes each pool's status; `node_stores` applies the overrides.

A reconcile reads every node of the pool, and there may be thousands. So the larger the pool, the
longer node changes are batched.
"""

from collections.abc import Iterable
from typing import Final

from gpustack_delivery.api_types.node_store import NodeModelStore, NodeStoreSpec
from gpustack_delivery.api_types.resources import MODEL_STORES
from gpustack_delivery.api_types.stores import ModelStore
from gpustack_delivery.decisions.prefetches.pooling import PoolNode, describe, has_overrides
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.objects import apply_status
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler
from gpustack_delivery.worker.controllers.pools import Pools, affects_pools
from gpustack_delivery.worker.informers import NodeFacts

FIELD_MANAGER: Final = "gpustack-delivery-stores"
# Capacity changes with every node report, so it is batched.
CAPACITY_SECONDS: Final = 30.0
# Changed overrides reach a pool's nodes within seconds, so their batches are short.
SPEC_SECONDS: Final = 1.0
# The batching delay for each ten nodes of a pool.
BATCH_SECONDS_PER_TEN_NODES: Final = 1.0
_THREADS: Final = 2


class Stores(Reconciler):
    """The controller of ModelStores; keys are their names."""

    def __init__(self, context: ControllerContext) -> None:
        informers = context.informers
        super().__init__(context, "stores", threads=_THREADS, initial_keys=informers.stores.items)
        self._pools = Pools(informers)
        informers.stores.subscribe(self._store_changed)
        informers.nodes.subscribe(self._node_changed)
        informers.csi_nodes.subscribe(lambda key, _old, _new: self._enqueue_stores_of(key[1]))
        informers.node_stores.subscribe(self._report_changed)

    def _store_changed(self, key: Key, old: ModelStore | None, new: ModelStore | None) -> None:
        if not (old and new and old.metadata.uid == new.metadata.uid and old.spec == new.spec):
            # Any of them may overlap with this one.
            self._controller.enqueue_all(self._informers.stores.items())
        else:  # the last reconcile may have seen a stale status
            self._controller.enqueue(key, CAPACITY_SECONDS)

    def _node_changed(self, key: Key, old: NodeFacts | None, new: NodeFacts | None) -> None:
        if old is not None and new is not None and not affects_pools(old, new):
            return
        for node in (old, new):
            if node is not None:
                self._enqueue_matching(node)

    def _report_changed(
        self, key: Key, old: NodeModelStore | None, new: NodeModelStore | None
    ) -> None:
        node = key[1]
        if old is None or new is None:
            self._enqueue_stores_of(node)
            return
        if old.spec != new.spec:
            self._spec_changed(node, old.spec, new.spec)
        if old.status.capacity != new.status.capacity:
            self._enqueue_stores_of(node, CAPACITY_SECONDS)

    def _spec_changed(self, node: str, old: NodeStoreSpec, new: NodeStoreSpec) -> None:
        """Requeue the ModelStores whose configuration a node's spec has just gained or lost."""
        for name in self._pools.stores_of(node):
            store = self._informers.stores.get(name)
            if store is not None and has_overrides(old, store) != has_overrides(new, store):
                self._enqueue(name, SPEC_SECONDS)

    def _enqueue_stores_of(self, node: str, delay_seconds: float = 0.0) -> None:
        for name in self._pools.stores_of(node):
            self._enqueue(name, delay_seconds)

    def _enqueue_matching(self, node: NodeFacts) -> None:
        for (_, name), store in self._informers.stores.items().items():
            if store.spec.node_selector.matches(node.labels):
                self._enqueue(name)

    def _enqueue(self, name: str, delay_seconds: float = 0.0) -> None:
        """Requeue a ModelStore after a delay, which is lengthened for a pool with many nodes."""
        batch_seconds = min(
            self._pools.size_of(name) // 10 * BATCH_SECONDS_PER_TEN_NODES, CAPACITY_SECONDS
        )
        self._controller.enqueue(("", name), max(delay_seconds, batch_seconds))

    def _reconcile(self, key: Key) -> None:
        _, name = key
        store = self._informers.stores.get(name)
        if store is None or store.metadata.terminating:
            return
        members = self._pools.nodes_of(name)
        status = describe(
            store, self._overlapping(name, members), self._nodes(members), self._clock.now()
        )
        if status != store.status:
            apply_status(self._kube, MODEL_STORES, store.metadata, status.to_wire(), FIELD_MANAGER)

    def _overlapping(self, name: str, members: Iterable[str]) -> list[ModelStore]:
        """Return the other ModelStores that also select some of this one's nodes."""
        names: set[str] = set()
        for node in members:
            names |= self._pools.stores_of(node)
        names.discard(name)
        found = (self._informers.stores.get(other) for other in names)
        return [other for other in found if other is not None]

    def _nodes(self, members: Iterable[str]) -> dict[str, PoolNode]:
        """Return each named node's labels, its NodeModelStore and whether it has the plugin."""
        informers = self._informers
        nodes = {}
        for name in members:
            node = informers.nodes.get(name)
            if node is not None:
                has_plugin = bool(informers.csi_nodes.get(name))
                nodes[name] = PoolNode(node.labels, has_plugin, informers.node_stores.get(name))
        return nodes
