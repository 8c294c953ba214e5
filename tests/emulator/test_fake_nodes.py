"""Tests fake nodes, which have a node's API objects but no running kubelet."""

import json
from typing import Any

import pytest

from emulator import Cluster
from emulator.clock import ManualClock
from gpustack_delivery.kube.client import connect

DRIVER = "model.csi.gpustack.ai"


def ready(cluster: Cluster, name: str) -> str:
    conditions = cluster.client.get("v1", "Node", name)["status"]["conditions"]
    return str(next(each["status"] for each in conditions if each["type"] == "Ready"))


def without_time(node: dict[str, Any]) -> Any:
    """Return a Node's labels, conditions and allocatable resources, without times and its name."""
    name = node["metadata"]["name"]
    conditions = [
        {key: value for key, value in each.items() if not key.endswith("Time")}
        for each in node["status"]["conditions"]
    ]
    labels = {key: value.replace(name, "?") for key, value in node["metadata"]["labels"].items()}
    return labels, conditions, node["status"]["allocatable"]


def test_a_fake_node_looks_like_a_real_one() -> None:
    """A fake node has the same Node, CSINode and configz as a node with a kubelet."""
    with Cluster() as cluster:
        cluster.add_node("machine")
        cluster.fake_nodes.add("fake", labels={"pool": "a"}, drivers=[DRIVER])
        client = cluster.client
        fake = client.get("v1", "Node", "fake")
        assert fake["metadata"]["labels"].pop("pool") == "a"
        assert without_time(fake) == without_time(client.get("v1", "Node", "machine"))
        (driver,) = client.get("storage.k8s.io/v1", "CSINode", "fake")["spec"]["drivers"]
        assert driver == {"name": DRIVER, "nodeID": "fake"}
        kube = connect(str(cluster.kubeconfig()))
        shown = [
            json.loads(kube.get_raw(f"/api/v1/nodes/{name}/proxy/configz", timeout_seconds=20))
            for name in ("fake", "machine")
        ]
        kube.close()
        assert shown[0] == shown[1]
        with pytest.raises(ValueError, match="another name"):
            cluster.fake_nodes.add("fake")


def test_a_fake_node_is_ready_while_its_lease_is_renewed() -> None:
    """A Lease renewal or a status report keeps it ready; without either it becomes Unknown."""
    clock = ManualClock()
    with Cluster(clock=clock) as cluster:
        cluster.fake_nodes.add("fake")
        for keep in (cluster.fake_nodes.renew, cluster.fake_nodes.heartbeat):
            for _ in range(4):
                clock.advance(20)
                keep()
            cluster.settle()
            assert ready(cluster, "fake") == "True"
        clock.advance(60)
        cluster.settle()
        assert ready(cluster, "fake") == "Unknown"
        cluster.fake_nodes.heartbeat()
        cluster.settle()
        assert ready(cluster, "fake") == "True"
