"""Fake nodes: API objects without a kubelet or a thread, for tests with thousands of nodes.

Each has a Node, a CSINode and a Lease, and serves configz through the node proxy. It mounts
nothing. Without `renew` it becomes unreachable after forty seconds, like any node.
"""

from collections.abc import Iterable, Mapping

from emulator.api import Api
from emulator.client import Client
from emulator.contracts import Caller, Clock, Json
from emulator.kubelet.configz import configuration
from emulator.kubelet.node_objects import NodeDescription, NodeObjects
from emulator.node import ALLOCATABLE


class FakeNode:
    def __init__(self, objects: NodeObjects, address: str) -> None:
        self.address = address
        self.objects = objects

    def configz(self) -> Json:
        """Return what the configz endpoint shows: kubelet's defaults."""
        return configuration({})


class FakeNodes:
    """The fake nodes of one cluster, by name."""

    def __init__(self, api: Api, clock: Clock, version: str) -> None:
        """`version` is kubelet's, such as v1.30.0."""
        self._api = api
        self._clock = clock
        self._version = version
        self._nodes: dict[str, FakeNode] = {}

    def get(self, name: str) -> FakeNode | None:
        return self._nodes.get(name)

    def add(
        self, name: str, *, labels: Mapping[str, str] | None = None, drivers: Iterable[str] = ()
    ) -> None:
        """Add a node whose CSINode lists some drivers.

        Raises:
            ValueError: the name is taken.
        """
        if name in self._nodes:
            raise ValueError(f"there is a fake node {name!r} already: choose another name")
        number = len(self._nodes) + 1
        address = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
        description = NodeDescription(name, address, self._version, ALLOCATABLE)
        groups = ("system:nodes", "system:authenticated")
        caller = Caller(f"system:node:{name}", groups, user_agent=f"kubelet/{self._version}")
        node = FakeNode(NodeObjects(Client(self._api, caller), description, self._clock), address)
        node.objects.register()
        if labels:
            administrator = Client(self._api)
            administrator.patch("v1", "Node", name, {"metadata": {"labels": dict(labels)}})
        for driver in drivers:
            node.objects.add_driver(driver, name, {}, 0)
        self._nodes[name] = node

    def renew(self) -> None:
        """Renew every node's Lease, as each kubelet does every ten seconds."""
        for node in list(self._nodes.values()):
            node.objects.renew_lease()

    def heartbeat(self) -> None:
        """Report every node's status, as each kubelet does every five minutes."""
        for node in list(self._nodes.values()):
            node.objects.heartbeat()
