"""Records Events on Pods from one thread, so that no mount call waits for the API server."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from gpustack_delivery.kube.events import WARNING, EventRecorder
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.vocabulary.metadata import Metadata
from gpustack_delivery.vocabulary.resources import PODS
from gpustack_delivery.waiting import BackgroundThread, wait_until

COMPONENT: Final = "gpustack-delivery-model-manager"
_MAX_QUEUED: Final = 512
"""While the API server is down, the oldest Events are dropped."""
_TIMEOUT_SECONDS: Final = 3.0


class OfPod(Protocol):
    """A mount request or a reference."""

    @property
    def pod_namespace(self) -> str:
        """Return the Pod's namespace."""

    @property
    def pod_name(self) -> str:
        """Return the Pod's name, "" if unknown."""

    @property
    def pod_uid(self) -> str:
        """Return the Pod's UID."""


class PodEvents(BackgroundThread):
    """The Events of one node's plugin. Thread-safe."""

    def __init__(self, kube: Kube, clock: Clock, node_name: str) -> None:
        super().__init__("pod-events")
        self._recorder = EventRecorder(kube.within(_TIMEOUT_SECONDS), clock, COMPONENT, node_name)
        self._clock = clock
        self._queue: deque[Callable[[], None]] = deque(maxlen=_MAX_QUEUED)

    def record(self, of: OfPod, kind: str, reason: str, message: str, *, series: str = "") -> None:
        """Queue an Event, with the arguments of `EventRecorder.record`; never blocks."""
        if not of.pod_name:
            return
        pod = Metadata(of.pod_name, of.pod_namespace, of.pod_uid)
        with self._changed:
            self._queue.append(
                partial(self._recorder.record, PODS, pod, kind, reason, message, series=series)
            )
            self._changed.notify_all()

    def damaged(self, of: OfPod) -> None:
        """Tell a Pod that it keeps files which the node no longer trusts."""
        message = "the node found this Pod's model damaged; recreate the Pod to get intact files"
        self.record(of, WARNING, "ModelDamaged", message)

    def _run(self) -> None:
        while True:
            with self._changed:
                wait_until(self._clock, self._changed, lambda: self._stopping or bool(self._queue))
                if self._stopping:
                    return
                write = self._queue.popleft()
            write()
