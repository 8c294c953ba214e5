"""Runs the worker's controllers on the emulator's API server with a manual clock."""

from collections import Counter
from collections.abc import Callable
from typing import Any, Self

from emulator.idle import wait_until_idle
from gpustack_delivery.api_types.resources import (
    CSI_DRIVERS,
    CSI_NODES,
    DRIVER_NAME,
    NODES,
    SECRETS,
)
from gpustack_delivery.decisions.settings import SECRET_NAME, Setting
from gpustack_delivery.kube.events import EventRecorder
from gpustack_delivery.worker.controllers import ControllerContext
from gpustack_delivery.worker.informers import Informers
from gpustack_delivery.worker.leader_term import LeaderComponent
from gpustack_delivery.worker.settings import Settings
from spec_tests.waiting import WAIT_SECONDS, eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock, secret_data

NAMESPACE = "gpustack-system"
CONFIGZ = {
    "kubeletconfig": {
        "evictionHard": {"nodefs.available": "10%"},
        "imageGCHighThresholdPercent": 85,
    }
}


def add_driver(kube: EmulatedKube) -> None:
    """Install the CSIDriver."""
    kube.put(CSI_DRIVERS, {"metadata": {"name": DRIVER_NAME}})


def add_node(kube: EmulatedKube, name: str, **labels: str) -> None:
    """Add a Node with a kubelet configuration and a registered plugin."""
    kube.put(NODES, {"metadata": {"name": name, "uid": f"uid-{name}", "labels": labels}})
    kube.raw[f"/api/v1/nodes/{name}/proxy/configz"] = CONFIGZ
    register(kube, name)


def register(kube: EmulatedKube, name: str, *, registered: bool = True) -> None:
    """Write a node's CSINode, with or without the driver."""
    drivers = [{"name": DRIVER_NAME, "nodeID": name}] if registered else []
    kube.put(CSI_NODES, {"metadata": {"name": name}, "spec": {"drivers": drivers}})


def set_setting(kube: EmulatedKube, setting: Setting, value: str) -> None:
    """Replace the Settings Secret with one that has only this Setting."""
    metadata = {"name": SECRET_NAME, "namespace": NAMESPACE}
    data = secret_data({setting.name: value})
    kube.put(SECRETS, {"metadata": metadata, "type": "Opaque", "data": data})


class ControllerHarness:
    """A context manager that runs controllers and counts their reconciles."""

    def __init__(
        self,
        kube: EmulatedKube,
        secrets_in: str = "",
        *,
        seeds: dict[str, str] | None = None,
        copy_in: str = "",
    ) -> None:
        self.kube = kube
        self.clock = SteppedClock()
        self.informers = Informers(kube, self.clock, secrets_in)
        self.events = EventRecorder(kube, self.clock)
        self.settings = Settings(kube, self.clock, NAMESPACE, seeds or {}, self.events, copy_in)
        self.context = ControllerContext(
            kube, self.clock, self, self.informers, self.settings, self.events
        )
        self.controllers: list[LeaderComponent] = []
        self.reconciles: Counter[str] = Counter()

    def __enter__(self) -> Self:
        """Start the informers and controllers, and let them settle."""
        self.settings.start()
        self.informers.start()
        assert self.settings.wait_synced(20)
        assert self.informers.wait_synced(20)
        for controller in self.controllers:
            controller.start()
        self.settle()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the informers and controllers."""
        self.settings.stop()
        self.informers.stop()
        for controller in reversed(self.controllers):
            controller.stop()

    def settle(self) -> None:
        """Wait until all events are handled and all threads are idle."""

        def busy() -> bool:
            return not self.kube.watchers_idle or self.clock.waking

        assert wait_until_idle(busy, timeout_seconds=WAIT_SECONDS), "threads stay busy"

    def until(self, condition: Callable[[], Any]) -> None:
        """Wait for a condition, then settle."""
        eventually(condition)
        self.settle()

    def advance(self, seconds: float) -> None:
        """Advance the clock, settling before and after."""
        self.settle()
        self.clock.advance(seconds)
        self.settle()

    def reconciled(self, controller: str, seconds: float, *, failed: bool) -> None:
        """Count a reconcile."""
        self.reconciles[controller] += 1
