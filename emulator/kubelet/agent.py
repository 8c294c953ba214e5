"""The kubelet of one node.

It maintains the Node, Lease and CSINode and runs a worker for each Pod of the node. `stop` acts
like a crash: calls are cancelled, Pods and mounts stay, and the next kubelet recovers them.
"""

import logging
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from emulator.client import Client
from emulator.clock import wait_until
from emulator.contracts import Clock, Json
from emulator.errors import ApiError
from emulator.events import Recorder
from emulator.informer import Informer
from emulator.kubelet.calls import Deadlines, PluginCalls
from emulator.kubelet.node_objects import NodeDescription, NodeObjects
from emulator.kubelet.pod_volumes import PodVolumes
from emulator.kubelet.pods import PodWorker, Runtime
from emulator.kubelet.publishing import Publisher, volumes_on_disk
from emulator.kubelet.registration import Plugins
from emulator.kubelet.transit import Transit
from emulator.mounts import MountTable, NodeKernelMounts

_log = logging.getLogger(__name__)
_REPORT_EVERY = 30
"""Lease renewals between two reports of the node's status."""


@dataclass(frozen=True, slots=True)
class Machine:
    """The node state that survives a kubelet restart."""

    kubelet_dir: Path
    mounts: MountTable | NodeKernelMounts
    runtime: Runtime
    pod_network: str  # the first three numbers of its Pods' addresses
    minor: int
    deadlines: Deadlines = field(default_factory=Deadlines)
    transit: Transit = field(default_factory=Transit)


class Kubelet:
    """An emulated kubelet, which cannot be started again after `stop`."""

    def __init__(
        self, client: Client, clock: Clock, description: NodeDescription, machine: Machine
    ) -> None:
        self._client = client
        self._clock = clock
        self._description = description
        self._machine = machine
        self._calls = PluginCalls(clock, machine.deadlines, machine.transit)
        self._objects = NodeObjects(client, description, clock)
        registry = machine.kubelet_dir / "plugins_registry"
        registry.mkdir(parents=True, exist_ok=True)
        (machine.kubelet_dir / "plugins").mkdir(exist_ok=True)
        (machine.kubelet_dir / "pods").mkdir(exist_ok=True)
        self._plugins = Plugins(registry, self._calls, self._objects, clock)
        self._publisher = Publisher(
            client, lambda: self._plugins.drivers, machine.mounts, description.name
        )
        self._condition = threading.Condition()
        self._stopped = False
        self._workers: dict[str, PodWorker] = {}
        self._orphans: dict[str, PodVolumes] = {}
        self._recorder = Recorder(client, clock, "kubelet", description.name)
        self._informer = Informer(
            client,
            ("v1", "Pod"),
            self._on_pod,
            fields=f"spec.nodeName={description.name}",
            name=f"pods:{description.name}",
        )
        self._heartbeat = threading.Thread(
            target=self._heartbeat_loop, name=f"lease:{description.name}", daemon=True
        )

    def start(self) -> None:
        """Register the node and its plugins, recover existing volumes and watch Pods."""
        self._objects.register()
        self._plugins.start()
        self._heartbeat.start()
        self._informer.start(self._recover)

    def stop(self) -> None:
        """Stop at once, leaving containers and mounts in place."""
        with self._condition:
            self._stopped = True
            self._condition.notify_all()
        self._calls.close()
        self._plugins.stop()
        self._informer.stop()
        for worker in list(self._workers.values()):
            worker.stop()
        for volumes in self._orphans.values():
            volumes.stop()
        self._heartbeat.join()

    @property
    def drivers(self) -> frozenset[str]:
        return frozenset(self._plugins.drivers)

    def flicker(self) -> None:
        self._plugins.flicker()

    def _recover(self, pods: Mapping[str, Json]) -> None:
        """Wait for the plugins and tear down orphaned volumes, before any Pod is handled."""
        self._plugins.wait_for_first_scan()
        for paths in volumes_on_disk(self._machine.kubelet_dir):
            uid = paths.pod_uid
            if uid not in pods and uid not in self._orphans:
                self._orphans[uid] = self._pod_volumes(uid)
                self._orphans[uid].clean_up_orphan()

    def _on_pod(self, kind: str, pod: Json) -> None:
        """Pass an event to the Pod's worker, starting one for a new Pod."""
        uid = pod["metadata"]["uid"]
        with self._condition:
            worker = self._workers.get(uid)
            if self._stopped or (worker is None and kind == "DELETED"):
                return
            if worker is None:
                self._allocate_address(uid)
                worker = PodWorker(
                    pod,
                    client=self._client,
                    clock=self._clock,
                    recorder=self._recorder,
                    runtime=self._machine.runtime,
                    volumes=self._pod_volumes(uid),
                    node_address=self._description.address,
                    minor=self._machine.minor,
                    ended=self._forget,
                )
                self._workers[uid] = worker
                worker.start()
        if kind == "DELETED":
            worker.deleted()
            self._forget(uid)
        else:
            worker.update(pod)

    def _forget(self, uid: str) -> None:
        """Drop a worker once its Pod is both deleted and cleaned up.

        Dropping it earlier would let a late watch event start a new worker.
        """
        with self._condition:
            worker = self._workers.get(uid)
            if worker is not None and worker.finished:
                del self._workers[uid]
                self._machine.runtime.addresses.pop(uid, None)

    def _pod_volumes(self, uid: str) -> PodVolumes:
        return PodVolumes(self._publisher, self._clock, self._machine.kubelet_dir, uid)

    def _allocate_address(self, uid: str) -> None:
        """Give a Pod the lowest free IP address of the node."""
        taken = set(self._machine.runtime.addresses.values())
        network = self._machine.pod_network
        address = self._description.address  # the node's own, if all others are taken
        for number in range(2, 255):
            candidate = f"{network}.{number}"
            if candidate not in taken:
                address = candidate
                break
        self._machine.runtime.addresses.setdefault(uid, address)

    def _heartbeat_loop(self) -> None:
        """Renew the Lease, and report the node's status once in a while."""
        beats = 0
        period = self._client.api.heartbeat_seconds
        due = self._clock.monotonic() + period
        while True:
            with self._condition:
                left = due - self._clock.monotonic()
                if wait_until(self._clock, self._condition, lambda: self._stopped, left):
                    return
            due += period
            beats += 1
            try:
                self._objects.renew_lease()
                if beats % _REPORT_EVERY == 0:
                    self._objects.heartbeat()
            except ApiError as error:
                # A deleted node stays deleted until kubelet starts again, as in a real cluster.
                _log.info("node not reported node=%s error=%s", self._description.name, error)
