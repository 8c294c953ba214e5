"""The Event on Pods that are stuck in Terminating on a node without the plugin."""

from typing import Any

from gpustack_delivery.api_types.resources import DRIVER_NAME, EVENTS, PODS
from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.worker.controllers.pods_without_plugin import PodsWithoutPlugin
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness, add_node, register


def test_a_stuck_pod_gets_an_event() -> None:
    kube = EmulatedKube()
    run = ControllerHarness(kube)
    add_node(kube, "node-a")

    def pod(name: str, driver: str, deleted_at: float | None, *, mounts: bool = True) -> None:
        metadata: dict[str, Any] = {"name": name, "namespace": "team-a", "uid": name}
        if deleted_at is not None:
            metadata["deletionTimestamp"] = format_time(deleted_at)
        used = [{"name": "v", "mountPath": "/v"}] if mounts else []
        spec = {
            "nodeName": "node-a",
            "containers": [{"name": "main", "image": "x", "volumeMounts": used}],
            "volumes": [{"name": "v", "csi": {"driver": driver}}],
        }
        kube.put(PODS, {"metadata": metadata, "spec": spec})

    pod("stuck", DRIVER_NAME, run.clock.now())
    pod("with-an-unused-volume", DRIVER_NAME, run.clock.now(), mounts=False)
    pod("running", DRIVER_NAME, None)
    pod("of-another-driver", "secrets.example", run.clock.now())
    run.controllers.append(PodsWithoutPlugin(run.context))

    def event_counts(after_seconds: float) -> dict[str, int]:
        run.advance(after_seconds)
        found = kube.all(EVENTS)
        assert all("node node-a" in event["message"] for event in found)
        return {event["involvedObject"]["name"]: event["count"] for event in found}

    with run:
        assert event_counts(600) == {}
        register(kube, "node-a", registered=False)
        assert event_counts(50) == {}, "an upgrade of the plugin takes some seconds"
        assert event_counts(20) == {"stuck": 1}
        assert event_counts(300) == {"stuck": 2}, "an Event is forgotten after an hour"
        register(kube, "node-a")
        assert event_counts(600) == {"stuck": 2}
