"""The Events that a starting Pod gets about its image and its model, in a full installation."""

from gpustack_delivery.api_types.resources import DRIVER_NAME
from gpustack_delivery.decisions.pods.pulling import PULL_EARLY_LABEL
from spec_tests.targets.loopback import free_port
from tests.unit.installed.installation import FILES, Installation, installed


def start(installation: Installation, node: str) -> None:
    """Create a Pod that mounts the artifact `tiny`, and has its image pulled while it waits."""
    csi = {"driver": DRIVER_NAME, "readOnly": True, "volumeAttributes": {"artifactName": "tiny"}}
    mount = {"name": "model", "mountPath": "/model"}
    spec = {
        "nodeName": node,
        "containers": [{"name": "main", "image": "x", "volumeMounts": [mount]}],
        "volumes": [{"name": "model", "csi": csi}],
    }
    metadata = {"name": node, "namespace": "team-a", "labels": {PULL_EARLY_LABEL: "true"}}
    body = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    installation.cluster.client.create(body)


def told(installation: Installation, pod: str, reason: str) -> str:
    """Wait for an Event on a Pod, and return its message."""

    def message() -> str:
        events = installation.cluster.client.list("v1", "Event", namespace="team-a")
        own = (e for e in events if (e["involvedObject"]["name"], e["reason"]) == (pod, reason))
        return next((str(event["message"]) for event in own), "")

    installation.until(message, f"the Event {reason}")
    return message()


def test_events_say_whether_a_model_came_from_the_hub_or_from_a_peer() -> None:
    with installed({"modelManager": {"port": free_port()}}) as installation:
        cluster = installation.cluster
        for name in ("node-a", "node-b"):
            installation.embedded.start_plugin(cluster.add_node(name))
        start(installation, "node-a")
        told(installation, "node-a", "PulledEarly")
        installation.artifact("tiny", "team-a")
        assert "10.0 KiB from the hub, 0 B from peers" in told(
            installation, "node-a", "ModelMounted"
        )
        assert (
            installation.files(cluster.client.get("v1", "Pod", "node-a", namespace="team-a"))
            == FILES
        )
        start(installation, "node-b")
        assert "0 B from the hub, 10.0 KiB from peers" in told(
            installation, "node-b", "ModelMounted"
        )
