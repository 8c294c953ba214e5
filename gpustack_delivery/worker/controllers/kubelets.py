"""Reads each kubelet's disk thresholds from its `/configz`.

From Kubernetes 1.33 on the kubelet is called directly, which needs `get nodes/configz`. An older
kubelet, or one whose certificate the cluster's CA did not sign, is called through the API server,
if we have `get nodes/proxy`.

A read is repeated after 30 minutes, or after one minute if it failed; the last good result is kept
in memory. After a restart a node keeps the thresholds in its spec until its kubelet is read. Reads
have their own threads, so unresponsive nodes block no other controller.
"""

import json
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from gpustack_delivery.api_types.node_store import KubeletThresholds
from gpustack_delivery.decisions.node.capacity import earliest
from gpustack_delivery.decisions.node.configuration import read_thresholds
from gpustack_delivery.errors import KubeError
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler

# How often each kubelet's configuration is read (NS-OWN-06).
READ_SECONDS: Final = 1800.0
RETRY_SECONDS: Final = 60.0
TIMEOUT_SECONDS: Final = 5.0
_THREADS: Final = 4

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ThresholdReading:
    """A kubelet's last known disk eviction thresholds; `hard` is None if every read has failed."""

    hard: KubeletThresholds | None
    soft: KubeletThresholds = field(default_factory=KubeletThresholds)

    def thresholds(self, total_bytes: int) -> KubeletThresholds | None:
        """Return the hard or soft thresholds, whichever trigger first on a filesystem this large.

        `total_bytes` is 0 if the size is unknown.
        """
        if not self.hard:
            return None
        return earliest(self.hard, self.soft, total_bytes)


class Kubelets(Reconciler):
    """A controller that periodically reads each kubelet's disk eviction thresholds.

    Args:
        on_change: called with the node's name after the first read, and when thresholds change.
        should_read: says whether a node is still to be read.
        address: returns the URL of a node's kubelet, "" if it cannot be called directly.
    """

    def __init__(
        self,
        context: ControllerContext,
        *,
        on_change: Callable[[str], None],
        should_read: Callable[[str], bool],
        address: Callable[[str], str | None],
    ) -> None:
        super().__init__(context, "kubelets", threads=_THREADS)
        self._on_change = on_change
        self._should_read = should_read
        self._address = address
        self._readings: dict[str, ThresholdReading] = {}

    def reading(self, node: str) -> ThresholdReading | None:
        """Return a kubelet's last known disk thresholds; None until the first read has ended."""
        return self._readings.get(node)

    def read(self, node: str) -> None:
        """Schedule a read of a kubelet's disk thresholds, which then repeats periodically."""
        self._controller.enqueue(("", node))

    def _reconcile(self, key: Key) -> float | None:
        _, node = key
        if not self._should_read(node):
            self._readings.pop(node, None)
            return None
        last = self._readings.get(node)
        reading, requeue = self._fetch(node, last)
        if reading != last:
            self._readings[node] = reading
            self._on_change(node)
        return requeue

    def _fetch(self, node: str, last: ThresholdReading | None) -> tuple[ThresholdReading, float]:
        """Read a kubelet's thresholds, and return them with the delay until the next read.

        If the read fails, the last known thresholds are returned.

        Rules: NS-OWN-06, NS-OWN-07.
        """
        try:
            configz = json.loads(self._configz(node))
            soft = read_thresholds(configz, "evictionSoft")
            return ThresholdReading(read_thresholds(configz), soft), READ_SECONDS
        except (KubeError, ValueError, RecursionError) as error:
            _log.info("the kubelet of %s cannot be read: %s", node, type(error).__name__)
            return last or ThresholdReading(None), RETRY_SECONDS

    def _configz(self, node: str) -> bytes:
        server = self._address(node)
        if server:
            with suppress(KubeError):
                return self._kube.get_raw(
                    "/configz", timeout_seconds=TIMEOUT_SECONDS, server=server
                )
        path = f"/api/v1/nodes/{quote(node, safe='')}/proxy/configz"
        return self._kube.get_raw(path, timeout_seconds=TIMEOUT_SECONDS)
