"""Records the plugin's Events from one thread, so that no mount call waits for the API server."""

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.node_store import CACHE_MOVED
from gpustack_delivery.api_types.resources import NODES, PODS
from gpustack_delivery.causes import REPLACE_DAMAGED
from gpustack_delivery.decisions.authorization import MountRequest
from gpustack_delivery.kube.events import WARNING, EventRecorder
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.store.ledger.references import Reference
from gpustack_delivery.waiting import BackgroundThread, wait_until

COMPONENT: Final = "gpustack-delivery-model-manager"
_MAX_QUEUED: Final = 512
"""The most Events that wait to be written. Beyond that, the oldest are dropped."""
_TIMEOUT_SECONDS: Final = 3.0
_log = logging.getLogger(__name__)


OfPod = MountRequest | Reference
"""Anything that identifies a Pod. Its name is "" if it is unknown."""


class PodEvents(BackgroundThread):
    """Queues the plugin's Events, and writes them in the background. Thread-safe."""

    def __init__(self, kube: Kube, clock: Clock, node_name: str) -> None:
        super().__init__("pod-events")
        self._recorder = EventRecorder(kube.within(_TIMEOUT_SECONDS), clock, COMPONENT, node_name)
        self._clock = clock
        self._node = Metadata(node_name, uid=node_name)  # as kubelet's Events name it
        self._queue: deque[Callable[[], None]] = deque(maxlen=_MAX_QUEUED)

    def record(self, of: OfPod, kind: str, reason: str, message: str, *, series: str = "") -> None:
        """Queue an Event, with the arguments of `EventRecorder.record`; never blocks."""
        if not of.pod_name:
            return
        pod = Metadata(of.pod_name, of.pod_namespace, of.pod_uid)
        self._add(partial(self._recorder.record, PODS, pod, kind, reason, message, series=series))

    def cache_moved(self, message: str) -> None:
        """Warn on the Node, and in the log, that the cache's filesystem has changed."""
        _log.warning("%s", message)
        self._add(partial(self._recorder.record, NODES, self._node, WARNING, CACHE_MOVED, message))

    def _add(self, write: Callable[[], None]) -> None:
        with self._changed:
            self._queue.append(write)
            self._changed.notify_all()

    def damaged(self, of: OfPod) -> None:
        """Tell a Pod that the files which it has mounted are damaged or were removed."""
        message = f"this Pod's model is damaged or was removed; {REPLACE_DAMAGED}"
        self.record(of, WARNING, "ModelDamaged", message)

    def out_of_reach(self, of: OfPod) -> None:
        """Queue a warning Event on a Pod that the filesystem of its model is inaccessible."""
        message = (
            "the node's cache is inaccessible, so reading this Pod's model may fail or hang; have "
            "the node's disk repaired, or start a Pod on another node before you delete this one"
        )
        self.record(of, WARNING, "CacheUnavailable", message)

    def _run(self) -> None:
        while True:
            with self._changed:
                wait_until(self._clock, self._changed, lambda: self._stopping or bool(self._queue))
                if self._stopping:
                    return
                write = self._queue.popleft()
            write()
