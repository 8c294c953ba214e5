"""Removes a startup taint from each node that can mount models.

An autoscaler taints new nodes so that no Pod is scheduled before the plugin is registered;
otherwise kubelet's mount backoff would delay the Pod.
"""

import logging

from gpustack_delivery.api_types.conditions import holds
from gpustack_delivery.api_types.node_store import READY
from gpustack_delivery.api_types.resources import NODES
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler

_log = logging.getLogger(__name__)


class StartupTaint(Reconciler):
    """Removes a startup taint from each node once its plugin is registered and ready."""

    def __init__(self, context: ControllerContext, taint: str) -> None:
        informers = context.informers
        super().__init__(context, "startup-taint", threads=1, initial_keys=informers.nodes.items)
        self._taint = taint
        for informer in (informers.nodes, informers.csi_nodes, informers.node_stores):
            informer.subscribe(lambda key, _old, _new: self._controller.enqueue(key))

    def _reconcile(self, key: Key) -> None:
        name = key[1]
        node = self._informers.nodes.get(name)
        store = self._informers.node_stores.get(name)
        if node is None or all(taint.key != self._taint for taint in node.taints):
            return
        ready = store is not None and holds(store.status.conditions, READY)
        if not ready or not self._informers.csi_nodes.get(name):
            return
        body = self._kube.get(NODES, name)
        taints = (body.get("spec") or {}).get("taints") or []
        left = [taint for taint in taints if taint.get("key") != self._taint]
        # The resourceVersion protects a taint that is added concurrently.
        version = body["metadata"]["resourceVersion"]
        patch = {"metadata": {"resourceVersion": version}, "spec": {"taints": left}}
        self._kube.merge_patch(NODES, name, patch)
        _log.info("node %s can mount models: removed the taint %s", name, self._taint)
