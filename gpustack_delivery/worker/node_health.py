"""Tracks each node's health for the controllers, and records outages on its NodeModelStore.

While a plugin's Pod is being replaced, no object of Kubernetes says when the node last had a
plugin. The leader therefore writes down when the grace period ends. The next leader, the other
replicas and the commands read that, and so they all give the same answer.
"""

import threading
from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Final

from gpustack_delivery.api_types.node_store import NodeModelStore, OutageRecord
from gpustack_delivery.api_types.plugin_pods import PluginPod
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES
from gpustack_delivery.decisions.health import (
    RESTART_SECONDS,
    NodeEvidence,
    NodeHealth,
    judge_node,
)
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.key_index import KeyIndex
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler

_THREADS: Final = 2


class NodeJudge(Reconciler):
    """Tracks whether each node's plugin is in service, and records outages on NodeModelStores.

    Start it before the controllers that use it.

    `_lock` guards `_judged`, which caches what `judge_node` says about the informers' objects.
    Listeners are called without it.
    """

    def __init__(self, context: ControllerContext) -> None:
        super().__init__(context, "node-health", threads=_THREADS)
        informers = context.informers
        self._lock = threading.Lock()
        self._judged: dict[str, NodeHealth] = {}
        self._started = False
        self._listeners: list[Callable[[str], None]] = []
        self._plugins: KeyIndex[PluginPod, str] = KeyIndex(lambda _key, pod: {pod.node})
        for informer in (informers.nodes, informers.csi_nodes, informers.node_stores):
            informer.subscribe(lambda key, _old, _new: self._node_changed(key[1]))
        informers.plugins.subscribe(self._plugin_changed)

    def subscribe(self, listener: Callable[[str], None]) -> None:
        """Call a listener with each node whose health has changed."""
        self._listeners.append(listener)

    def start(self) -> None:
        """Judge all nodes and start reconciling; the informers must be synced."""
        self._started = True
        informers = self._informers
        for _, name in informers.nodes.items().keys() | informers.node_stores.items().keys():
            self._node_changed(name)
        super().start()

    def health(self, name: str) -> NodeHealth:
        """Return a node's health."""
        with self._lock:
            return self._judged.get(name) or self._judge(name, self._store(name))

    def _plugin_changed(self, key: Key, old: PluginPod | None, new: PluginPod | None) -> None:
        self._plugins.changed(key, old, new)
        for name in {pod.node for pod in (old, new) if pod is not None}:
            self._node_changed(name)

    def _node_changed(self, name: str) -> None:
        if not self._started:
            return  # an informer that has not synced would look like an outage
        store, health = self._update(name)
        if health.outage or (store is not None and store.outage != OutageRecord()):
            self._controller.enqueue(("", name))

    def _reconcile(self, key: Key) -> float | None:
        """Update a NodeModelStore's outage annotations; requeue it for its grace period's end."""
        _, name = key
        store, health = self._update(name)
        if health.available and health.available_until < inf:
            # This is scheduled first, so that a failing write does not delay it.
            self._controller.enqueue(key, health.available_until - self._clock.now())
        if store is not None and store.outage != health.record:
            metadata = {
                # A stale cache must not move the end of a grace period.
                "resourceVersion": store.metadata.resource_version,
                "annotations": health.record.to_annotations(),
            }
            self._kube.merge_patch(NODE_MODEL_STORES, name, {"metadata": metadata})
        return None

    def _update(self, name: str) -> tuple[NodeModelStore | None, NodeHealth]:
        """Recompute a node's health and announce a change; return its NodeModelStore and health."""
        with self._lock:
            store = self._store(name)
            health = self._judge(name, store)
            before = self._judged.pop(name, None)
            if store is not None or self._informers.nodes.get(name) is not None:
                self._judged[name] = health
        if before is None or _announced(before) != _announced(health):
            for listener in self._listeners:
                listener(name)
        return store, health

    def _store(self, name: str) -> NodeModelStore | None:
        return self._informers.node_stores.get(name)

    def _judge(self, name: str, store: NodeModelStore | None) -> NodeHealth:
        informers = self._informers
        now = self._clock.now()
        if store is not None and store.outage.available_until is None:
            # If the node has an outage, then it has just begun, and this record will be written.
            store = replace(store, outage=OutageRecord(int(now + RESTART_SECONDS)))
        node = informers.nodes.get(name)
        pods = (informers.plugins.get(pod, space) for space, pod in self._plugins.keys(name))
        joined_at = node.created_at if node else None
        evidence = NodeEvidence(
            store,
            node_ready=node is None or node.ready,
            registered=bool(informers.csi_nodes.get(name)),
            plugins=[pod for pod in pods if pod is not None],
            joined_at=joined_at,
        )
        return judge_node(evidence, now)


def _announced(health: NodeHealth) -> tuple[bool, str | None, bool]:
    return health.available, health.trouble, health.list_full
