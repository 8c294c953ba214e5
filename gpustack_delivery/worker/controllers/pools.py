"""An index of which ModelStores select which nodes.

With it, reconciling a store reads only that store's nodes, and a changed node is matched only
against the stores.
"""

import threading

from gpustack_delivery.api_types.stores import ModelStore
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.informers import Informers, NodeFacts


class Pools:
    """An index of which ModelStores select which nodes; create it before the informers start.

    `_lock` guards `_nodes` (by store) and `_stores` (by node), which are each other's inverse.
    """

    def __init__(self, informers: Informers) -> None:
        self._informers = informers
        self._lock = threading.Lock()
        self._nodes: dict[str, set[str]] = {}
        self._stores: dict[str, frozenset[str]] = {}
        informers.nodes.subscribe(self._node_changed)
        informers.stores.subscribe(self._store_changed)

    def nodes_of(self, store: str) -> frozenset[str]:
        """Return the names of the nodes that a ModelStore selects, except terminating ones."""
        with self._lock:
            return frozenset(self._nodes.get(store, ()))

    def size_of(self, store: str) -> int:
        """Return how many nodes a ModelStore selects."""
        with self._lock:
            return len(self._nodes.get(store, ()))

    def stores_of(self, node: str) -> frozenset[str]:
        """Return the names of the ModelStores that select a node."""
        with self._lock:
            return self._stores.get(node, frozenset())

    def _node_changed(self, key: Key, old: NodeFacts | None, new: NodeFacts | None) -> None:
        if old is not None and new is not None and not affects_pools(old, new):
            return
        # The informers are read under the lock, so that if a node and a store change at the same
        # time, the second update sees both changes.
        with self._lock:
            self._match_node(key[1])

    def _store_changed(self, key: Key, old: ModelStore | None, new: ModelStore | None) -> None:
        if old is not None and new is not None and old.spec == new.spec:
            return
        name = key[1]
        with self._lock:
            store = self._informers.stores.get(name)
            found: set[str] = set()
            if store is not None:
                nodes = self._informers.nodes.items()
                found = {node for (_, node), facts in nodes.items() if _selects(store, facts)}
            before = self._nodes.pop(name, set())
            for node in before - found:
                self._stores[node] -= {name}
            for node in found - before:
                self._stores[node] = self._stores.get(node, frozenset()) | {name}
            if found:
                self._nodes[name] = found

    def _match_node(self, node: str) -> None:
        """Update the index for one node, by matching it against every ModelStore's selector."""
        facts = self._informers.nodes.get(node)
        found: frozenset[str] = frozenset()
        if facts is not None:
            stores = self._informers.stores.items()
            found = frozenset(name for (_, name), store in stores.items() if _selects(store, facts))
        for name in self._stores.pop(node, frozenset()) - found:
            self._nodes[name].discard(node)
        for name in found:
            self._nodes.setdefault(name, set()).add(node)
        if found:
            self._stores[node] = found


def _selects(store: ModelStore, node: NodeFacts) -> bool:
    if node.terminating:
        return False
    return store.spec.node_selector.matches(node.labels)


def affects_pools(old: NodeFacts, new: NodeFacts) -> bool:
    """Return whether a change of a node may move it between pools."""
    return old.labels != new.labels or old.terminating != new.terminating
