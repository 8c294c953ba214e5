"""Node selection and unschedulable Pods."""

from collections.abc import Iterator
from typing import Any

import pytest

from emulator import Cluster
from emulator.clock import ManualClock
from emulator.contracts import Json, condition_of


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Return a cluster with two nodes in two zones."""
    with Cluster(clock=ManualClock()) as built:
        built.add_node("node-a", labels={"zone": "a"})
        built.add_node("node-b", labels={"zone": "b"})
        assert built.settle()
        yield built


def schedule(cluster: Cluster, name: str, **spec: Any) -> Json:
    """Create a Pod for the scheduler to place, and return it once the cluster is idle."""
    containers = [{"name": "c", "image": "i"}]
    cluster.client.create(
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"containers": containers, **spec},
        }
    )
    assert cluster.settle()
    return cluster.client.get("v1", "Pod", name, namespace="default")


def by_name(node: str) -> Json:
    """Return affinity that only one node satisfies, by its name."""
    field = {"key": "metadata.name", "operator": "In", "values": [node]}
    terms = {"nodeSelectorTerms": [{"matchFields": [field]}]}
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}


def test_the_least_loaded_node_is_chosen(cluster: Cluster) -> None:
    """Pods that fit everywhere spread over the nodes, beginning with the first by name."""
    names = [schedule(cluster, f"p{number}")["spec"]["nodeName"] for number in range(4)]
    assert names == ["node-a", "node-b", "node-a", "node-b"]


def test_an_unschedulable_pod_stays_pending_with_a_reason(cluster: Cluster) -> None:
    """The condition and an event give the reason.

    The Pod is scheduled once a suitable node exists.
    """
    pod = schedule(cluster, "far", nodeSelector={"zone": "c"})
    scheduled = condition_of(pod, "PodScheduled")
    message = (
        "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector. "
        "preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling."
    )
    assert scheduled["status"] == "False"
    assert scheduled["reason"] == "Unschedulable"
    assert scheduled["message"] == message
    events = cluster.client.list("v1", "Event", namespace="default")
    assert [(e["reason"], e["message"], e["count"]) for e in events] == [
        ("FailedScheduling", message, 1)
    ]

    cluster.client.patch("v1", "Node", "node-a", {"metadata": {"labels": {"zone": "c"}}})
    assert cluster.settle()
    pod = cluster.client.get("v1", "Pod", "far", namespace="default")
    assert pod["spec"]["nodeName"] == "node-a"
    assert condition_of(pod, "PodScheduled")["status"] == "True"


def test_a_cordoned_node_gets_only_pods_that_set_its_node_name(cluster: Cluster) -> None:
    cluster.client.patch("v1", "Node", "node-a", {"spec": {"unschedulable": True}})
    assert cluster.settle()
    assert schedule(cluster, "other")["spec"]["nodeName"] == "node-b"
    waiting = schedule(cluster, "here", affinity=by_name("node-a"))
    assert "1 node(s) were unschedulable" in condition_of(waiting, "PodScheduled")["message"]
    assert schedule(cluster, "named", nodeName="node-a")["status"]["phase"] == "Running"


def test_unsupported_constraint_is_reported(cluster: Cluster) -> None:
    """Required Pod affinity is not ignored: the Pod waits, and the reason names the field."""
    term = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"a": "b"}}}
    wanted = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    pod = schedule(cluster, "close", affinity=wanted)
    assert (
        "does not support spec.affinity.podAffinity" in condition_of(pod, "PodScheduled")["message"]
    )
