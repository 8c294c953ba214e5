"""The worker's controllers on the emulator's API server, on a clock that a test moves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Self

from emulator.stillness import wait_for_rest
from gpustack_delivery.vocabulary.resources import CSI_DRIVERS, CSI_NODES, DRIVER_NAME, NODES
from gpustack_delivery.worker.events import EventRecorder
from gpustack_delivery.worker.informers import Informers
from gpustack_delivery.worker.leader_term import LeaderComponent
from gpustack_delivery.worker.settings import Settings
from spec_tests.waiting import PATIENCE_SECONDS, eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import ManualClock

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


def add_node(kube: EmulatedKube, name: str, *, registered: bool = True, **labels: str) -> None:
    """Add a Node whose kubelet answers, with or without the plugin registered."""
    kube.put(NODES, {"metadata": {"name": name, "uid": f"uid-{name}", "labels": labels}})
    kube.raw[f"/api/v1/nodes/{name}/proxy/configz"] = CONFIGZ
    register(kube, name, registered=registered)


def register(kube: EmulatedKube, name: str, *, registered: bool = True) -> None:
    """Write a node's CSINode, with or without the driver."""
    drivers = [{"name": DRIVER_NAME, "nodeID": name}] if registered else []
    kube.put(CSI_NODES, {"metadata": {"name": name}, "spec": {"drivers": drivers}})


class SteppedClock(ManualClock):
    """A manual clock whose steps can be waited on: until every thread has seen one, and is done."""

    def advance(self, seconds: float) -> None:
        """Move time, and return when everyone who waited has woken."""
        before = set(self._waits)
        super().advance(seconds)
        eventually(lambda: not before & set(self._waits), "the waking of every thread")

    @property
    def stirring(self) -> bool:
        """Whether a thread was notified, and does not run yet."""
        return self.waiting != len(self._waits)

    def settle(self, threads: int) -> None:
        """Return when this many threads wait on the clock."""
        eventually(lambda: self.waiting == threads, f"the wait of {threads} threads")


class ControllerRun:
    """A context manager that runs controllers and counts their reconciles."""

    def __init__(self, kube: EmulatedKube) -> None:
        self.kube, self.clock = kube, SteppedClock()
        self.informers = Informers(kube, self.clock)
        self.events = EventRecorder(kube, self.clock)
        self.settings = Settings(kube, self.clock, NAMESPACE, {}, self.events)
        self.controllers: list[LeaderComponent] = []
        self.passes: Counter[str] = Counter()

    def __enter__(self) -> Self:
        """Start them."""
        self.settings.start()
        self.informers.start()
        assert self.settings.wait_synced(20)
        assert self.informers.wait_synced(20)
        for controller in self.controllers:
            controller.start()
        self.rest()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop them."""
        self.settings.stop()
        self.informers.stop()
        for controller in reversed(self.controllers):
            controller.stop()

    def rest(self) -> None:
        """Return when every change was seen to, every thread waits on the clock, and none runs."""

        def busy() -> bool:
            return not self.kube.heard or self.clock.stirring

        assert wait_for_rest(busy, patience_seconds=PATIENCE_SECONDS), "there is no rest"

    def until(self, condition: Callable[[], Any]) -> None:
        """Wait for a condition, and then until everything rests."""
        eventually(condition)
        self.rest()

    def advance(self, seconds: float) -> None:
        """Let what is on its way arrive, time pass, and everything come to rest."""
        self.rest()
        self.clock.advance(seconds)
        self.rest()

    def reconciled(self, controller: str, seconds: float, *, failed: bool) -> None:
        """Count a pass."""
        self.passes[controller] += 1
