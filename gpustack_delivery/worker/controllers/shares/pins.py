"""Writes each node's pins: the union of the digests that all prefetches pin there.

Only this controller writes a NodeModelStore's `spec.pinned`, under its own field manager, so pins
and configuration never overwrite each other. It starts after every prefetch's pins are known,
because an incomplete union would unpin trees that are needed.
"""

import threading
from collections.abc import Mapping
from typing import Final

from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, Json
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler

FIELD_MANAGER: Final = "gpustack-delivery-prefetch"
_THREADS: Final = 2


class Pins(Reconciler):
    """Writes each NodeModelStore's `spec.pinned`, the digests that its node must not collect.

    `_lock` guards `_by_namespace`.
    """

    def __init__(self, context: ControllerContext) -> None:
        stores = context.informers.node_stores
        super().__init__(context, "pins", threads=_THREADS, initial_keys=stores.items)
        self._lock = threading.Lock()
        self._by_namespace: dict[str, Mapping[str, frozenset[str]]] = {}
        stores.subscribe(self._store_changed)

    def set_pins(self, namespace: str, pins: Mapping[str, frozenset[str]]) -> None:
        """Replace all pins of a namespace, given as the nodes of each digest."""
        with self._lock:
            old = self._by_namespace.pop(namespace, {})
            if pins:
                self._by_namespace[namespace] = pins
        for digest in old.keys() | pins.keys():
            changed = old.get(digest, frozenset()) ^ pins.get(digest, frozenset())
            self._controller.enqueue_all(("", node) for node in changed)

    def _store_changed(
        self, key: Key, old: NodeModelStore | None, new: NodeModelStore | None
    ) -> None:
        if new is not None and (old is None or old.spec.pinned != new.spec.pinned):
            self._controller.enqueue(key)

    def _reconcile(self, key: Key) -> None:
        """Write a node's `spec.pinned` as the union of the digests that all prefetches pin there.

        Rules: MP-PIN-02, MP-RES-09.
        """
        _, node = key
        stored = self._informers.node_stores.get(node)
        if stored is None or stored.metadata.terminating:
            return  # requeued when it is created
        with self._lock:
            namespaces = tuple(self._by_namespace.values())
        digests = {digest for pins in namespaces for digest in pins if node in pins[digest]}
        wanted = tuple(sorted(digests))
        if stored.spec.pinned == wanted:
            return
        body: Json = {
            # The UID keeps the write from reaching a recreated object.
            "metadata": {"name": node, "uid": stored.metadata.uid},
            "spec": {"pinned": list(wanted)},
        }
        self._kube.apply(NODE_MODEL_STORES, body, field_manager=FIELD_MANAGER)
