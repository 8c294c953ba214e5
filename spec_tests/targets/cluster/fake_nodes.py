"""Nodes without machines on a real cluster, for tests that write a node's status themselves.

Each is a Node, a CSINode and a Lease; this module does kubelet's part.
"""

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from emulator.clock import SystemClock
from emulator.errors import ApiError
from emulator.kubelet.node_objects import NodeDescription, NodeObjects
from emulator.node import ALLOCATABLE
from spec_tests import contract
from spec_tests.targets import Unsupported

_ADDRESS: Final = "127.0.0.1"
"""The fake nodes' IP address, which API servers refuse to proxy to."""
_VERSION: Final = "v1.30.0"
_RENEW_SECONDS: Final = 10


class ClusterFakeNodes:
    """Node objects without machines, which a thread keeps Ready by renewing their Leases."""

    def __init__(self, client: Any, names: Iterable[str] = (), plugin_address: str = "") -> None:
        self._client = client
        self._plugin_address = plugin_address
        self._nodes: dict[str, NodeObjects] = {}
        self._closed = threading.Event()
        for name in names:
            self.add(name)
        threading.Thread(target=self._renew, daemon=True).start()

    def add(self, name: str) -> None:
        """Register a node as Ready, without a CSI driver."""
        facts = NodeDescription(name, _ADDRESS, _VERSION, ALLOCATABLE)
        node = NodeObjects(self._client, facts, SystemClock())
        node.register()
        self._nodes[name] = node

    def sync(self) -> None:
        """Finalize terminating Pods, and report those of the plugin's DaemonSet as ready."""
        if self._nodes:
            self._client.finalize_pods(self._nodes)
            self._report_plugins_ready()

    @contextmanager
    def cordoned(self) -> Iterator[None]:
        """Cordon the fake nodes during the block, because Pods would never run on them."""
        for name in self._nodes:
            self._client.patch("v1", "Node", name, {"spec": {"unschedulable": True}})
        yield
        for name in self._nodes:
            self._client.patch("v1", "Node", name, {"spec": {"unschedulable": None}})

    def close(self) -> None:
        """Stop renewing the Leases, and delete the fake nodes' NodeModelStores and Pods."""
        self._closed.set()
        for name in self._nodes:
            with suppress(ApiError):
                self._client.delete(contract.API, "NodeModelStore", name)
        if self._nodes:
            self._client.finalize_pods(self._nodes, include_running=True)

    def _report_plugins_ready(self) -> None:
        """Mark the fake nodes' plugin Pods as ready, so that the worker counts those nodes.

        The Pods stay Pending, so that the suite does not take them for running plugins.
        """
        for pod in self._client.list("v1", "Pod", namespace=contract.OPERATOR_NAMESPACE):
            owners = {owner["kind"] for owner in pod["metadata"].get("ownerReferences", ())}
            if pod["spec"].get("nodeName") not in self._nodes or "DaemonSet" not in owners:
                continue
            conditions = {each["type"]: each for each in pod["status"].get("conditions", ())}
            if conditions.get("Ready", {}).get("status") != "True":
                conditions["Ready"] = {"type": "Ready", "status": "True"}
                status = {"conditions": list(conditions.values()), "podIP": self._plugin_address}
                try:
                    self._client.change(pod, {"status": status}, "status")
                except ApiError as error:
                    if error.code != 404:
                        raise

    def _renew(self) -> None:
        while not self._closed.wait(_RENEW_SECONDS):
            for node in list(self._nodes.values()):
                with suppress(ApiError, OSError, Unsupported):  # the test has deleted it
                    node.renew_lease()
