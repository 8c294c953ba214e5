"""Records Kubernetes Events.

A repeated Event increments the count of the first. A failed write is only logged, since nothing
depends on Events.
"""

import logging
import secrets
import threading
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import EVENTS, Json, Resource
from gpustack_delivery.api_types.wire import format_time, present
from gpustack_delivery.errors import KubeError, NotFoundError
from gpustack_delivery.ports import Clock, Kube

NORMAL: Final = "Normal"
WARNING: Final = "Warning"
COMPONENT: Final = "gpustack-delivery-worker"
_CACHE_SIZE: Final = 512
_MAX_MESSAGE: Final = 1024
# Events about cluster-scoped objects live here, by Kubernetes' own convention.
_CLUSTER_NAMESPACE: Final = "default"

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _RecordedEvent:
    """An Event already written, and how often it happened."""

    name: str
    count: int


class EventRecorder:
    """Writes Events in the name of a component, and of its node if it has one; thread-safe."""

    def __init__(
        self, kube: Kube, clock: Clock, component: str = COMPONENT, node: str = ""
    ) -> None:
        self._component = component
        self._node = node
        self._kube = kube
        self._clock = clock
        self._lock = threading.Lock()
        self._recorded: OrderedDict[tuple[str, ...], _RecordedEvent] = OrderedDict()

    def record(
        self,
        resource: Resource,
        involved: Metadata,
        kind: str,
        reason: str,
        message: str,
        *,
        series: str = "",
    ) -> None:
        """Write an Event of a kind (`NORMAL`, `WARNING`) about an object.

        Calls with the same `series` update one Event, which shows the latest message.
        """
        message = message[:_MAX_MESSAGE]
        key = (resource.plural, involved.uid, *involved.key, reason, series or message)
        namespace = involved.namespace or _CLUSTER_NAMESPACE
        with self._lock:
            event = self._recorded.pop(key, None)
            try:
                if event is None or not self._repeat(event, namespace, message):
                    event = self._write(resource, involved, kind, reason, message)
            except KubeError as error:
                _log.info("an Event %s cannot be written: %s %s", reason, error, error.detail)
                return
            self._recorded[key] = event
            while len(self._recorded) > _CACHE_SIZE:
                self._recorded.popitem(last=False)

    def _repeat(self, event: _RecordedEvent, namespace: str, message: str) -> bool:
        """Increment an Event's count; False if it has expired."""
        now = format_time(self._clock.now())
        patch = {"count": event.count + 1, "lastTimestamp": now, "message": message}
        try:
            self._kube.merge_patch(EVENTS, event.name, patch, namespace)
        except NotFoundError:
            return False
        event.count += 1
        return True

    def _write(
        self, resource: Resource, involved: Metadata, kind: str, reason: str, message: str
    ) -> _RecordedEvent:
        namespace = involved.namespace or _CLUSTER_NAMESPACE
        now = format_time(self._clock.now())
        name = f"{involved.name[:230].rstrip('-.')}.{secrets.token_hex(8)}"
        body: Json = {
            **EVENTS.type_meta,
            "metadata": {"name": name, "namespace": namespace},
            "involvedObject": {
                **resource.type_meta,
                "namespace": involved.namespace,
                "name": involved.name,
                "uid": involved.uid,
            },
            "type": kind,
            "reason": reason,
            "message": message,
            "count": 1,
            "firstTimestamp": now,
            "lastTimestamp": now,
            "source": {"component": self._component} | present({"host": self._node}),
            "reportingComponent": self._component,
            "reportingInstance": self._node or self._component,
        }
        self._kube.create(EVENTS, body, namespace)
        return _RecordedEvent(name, 1)
