"""A node is lost, deleted and re-registered, compared with a real control plane."""

from typing import Any

from emulator.contracts import Json
from emulator.node import Node
from tests.emulator.csi_plugin import Plugin, Script
from tests.emulator.kubelet_env import KubeletEnv, kubelet_env, recorded, without_ids

FILE = "41-node-lost"
TOLERATES_20 = {
    "key": "node.kubernetes.io/unreachable",
    "operator": "Exists",
    "effect": "NoExecute",
    "tolerationSeconds": 20,
}


def lose_node_b(env: KubeletEnv) -> tuple[Node, Plugin]:
    """Add node-b with a plugin and two Pods of different tolerations, and stop its kubelet."""
    env.add_driver()
    node = env.cluster.add_node("node-b")
    plugin = env.add_plugin(node, Script(node_id="node-b"))
    env.add_pod("lost", nodeName="node-b")
    env.add_pod("lost20", nodeName="node-b", tolerations=[TOLERATES_20])
    node.stop_kubelet()
    return node, plugin


def pod_summary(env: KubeletEnv, name: str) -> Any:
    """Return a Pod's phase, readiness and eviction state, or "gone" if it does not exist."""
    if not env.has_pod(name):
        return "gone"
    pod = env.pod(name)
    conditions = pod["status"]["conditions"]
    return {
        "phase": pod["status"]["phase"],
        "ready": [c["status"] for c in conditions if c["type"] == "Ready"],
        "disruptionTarget": [c["reason"] for c in conditions if c["type"] == "DisruptionTarget"],
        "terminating": "deletionTimestamp" in pod["metadata"],
    }


def summary(env: KubeletEnv) -> Json:
    """Return the readiness and taints of node-b, and the summaries of its Pods."""
    node = env.cluster.client.get("v1", "Node", "node-b")
    taints = node["spec"].get("taints") or []
    ready = next(c["status"] for c in node["status"]["conditions"] if c["type"] == "Ready")
    return {
        "nodeReady": ready,
        "taints": [f"{taint['key']}:{taint['effect']}" for taint in taints],
        **pod_summaries(env),
    }


def pod_summaries(env: KubeletEnv) -> Json:
    """Return the states of node-b's two Pods, keyed as in the recording of a real cluster."""
    return {
        "podWithDefaultTolerations300s": pod_summary(env, "lost"),
        "podTolerating20s": pod_summary(env, "lost20"),
    }


def recorded_pods(entry: Json) -> Json:
    """Return the Pods' states from one moment of a real cluster's recorded node loss."""
    return {name: value for name, value in entry.items() if name.startswith("pod")}


def conditions(status: Json) -> list[list[Any]]:
    """Return the conditions of a Node or Pod without their times."""
    parts = ("type", "status", "reason", "message")
    return [[condition.get(part) for part in parts] for condition in status["conditions"]]


def expected(entry: Json) -> Json:
    """Return one moment of a real cluster's node loss, without its time, CSINode and Lease."""
    return {
        k: v for k, v in entry.items() if k not in {"secondsAfterKubeletStop", "csinode", "lease"}
    }


def test_an_unreachable_node_becomes_unknown_and_its_pods_are_evicted() -> None:
    """A silent node is Unknown after 40 seconds. A Pod is evicted when its toleration expires."""
    timeline = recorded(FILE, "what changes, when (kubelet stopped at 0)")["timeline"]
    with kubelet_env() as env:
        lose_node_b(env)
        node = env.cluster.client.get("v1", "Node", "node-b")
        healthy = recorded(FILE, "Node while healthy")
        assert conditions(node["status"]) == conditions(healthy)
        del healthy["annotations"]["node.alpha.kubernetes.io/ttl"]  # there is no TTL controller
        assert node["metadata"]["annotations"] == healthy["annotations"]
        env.advance(1.6)
        assert summary(env) == expected(timeline[0])
        env.advance(46.8)
        assert summary(env) == expected(timeline[1])
        env.advance(19.9)
        assert summary(env) == expected(timeline[2])
        node = env.cluster.client.get("v1", "Node", "node-b")
        wanted = recorded(FILE, "Node object when unreachable")
        assert conditions(node["status"]) == conditions(wanted)
        pod = env.pod("lost20")
        wanted = recorded(FILE, "evicted Pod: it stays Terminating since no kubelet confirms")
        assert conditions(pod["status"]) == conditions(wanted["object"]["status"])
        events = recorded(FILE, "events about the evicted Pod")["events"]
        found = [(e["reason"], e["message"], e["type"], e["source"]) for e in env.events("lost20")]
        assert found == [(e["reason"], e["message"], e["type"], e["source"]) for e in events]


def test_node_is_deleted_and_registers_again() -> None:
    """The CSINode and Lease are deleted at once, and the Pods after 40 seconds.

    The next kubelet cleans up their volumes.
    """
    with kubelet_env() as env:
        node, plugin = lose_node_b(env)
        env.advance(70)
        old = env.cluster.client.get("v1", "Node", "node-b")
        env.cluster.client.delete("v1", "Node", "node-b")
        assert env.cluster.settle()
        client = env.cluster.client
        assert [n["metadata"]["name"] for n in client.list("storage.k8s.io/v1", "CSINode")] == [
            "node-a"
        ]
        leases = client.list("coordination.k8s.io/v1", "Lease", namespace="kube-node-lease")
        assert [lease["metadata"]["name"] for lease in leases] == ["node-a"]
        timeline = recorded(FILE, "what changes after the Node object is deleted")["timeline"]
        assert pod_summaries(env) == recorded_pods(timeline[0])
        env.advance(39)
        assert env.has_pod("lost")
        env.advance(2)
        assert pod_summaries(env) == recorded_pods(timeline[1])

        plugin.forget()
        node.start_kubelet()
        env.advance(2)
        made = [call.method for call in plugin.calls]
        name = (
            "kubelet back: calls to the CSI plugin "
            "(volumes of pods that no longer exist are unpublished)"
        )
        recording = recorded(FILE, name)
        assert made[:3] == [c["call"].rpartition("/")[2] for c in recording["calls"][:3]]
        assert made[3:] == ["NodeUnpublishVolume"] * 2
        again = client.get("v1", "Node", "node-b")
        assert again["metadata"]["uid"] != old["metadata"]["uid"]
        wanted = recorded(FILE, "Node re-registered")["object"]
        assert again["metadata"]["labels"] == wanted["metadata"]["labels"]
        csinode = client.get("storage.k8s.io/v1", "CSINode", "node-b")
        created = recorded(FILE, "CSINode re-created")["object"]
        assert csinode["spec"] == created["spec"]
        assert without_ids(csinode["metadata"]["ownerReferences"]) == without_ids(
            created["metadata"]["ownerReferences"]
        )
        assert node.mounts.table() == ()


def test_node_recovers_before_eviction() -> None:
    """The node becomes ready and loses its taints, and its Pods keep running."""
    with kubelet_env() as env:
        node, _ = lose_node_b(env)
        env.advance(50)
        assert summary(env)["nodeReady"] == "Unknown"
        node.start_kubelet()
        env.advance(1)
        now = summary(env)
        assert now["nodeReady"] == "True"
        assert now["taints"] == []
        assert now["podWithDefaultTolerations300s"] == {
            "phase": "Running", "ready": ["True"], "disruptionTarget": [], "terminating": False,
        }  # fmt: skip
        env.advance(400)
        assert summary(env)["podTolerating20s"]["terminating"] is False


def test_no_pod_is_evicted_while_all_nodes_are_unready(env: KubeletEnv) -> None:
    env.add_pod("alone", tolerations=[{**TOLERATES_20, "tolerationSeconds": 0}])
    env.node.stop_kubelet()
    env.advance(500)
    taints = env.node_object()["spec"]["taints"]
    assert [(taint["key"], taint["effect"]) for taint in taints] == [
        ("node.kubernetes.io/unreachable", "NoSchedule")
    ]
    pod = env.pod("alone")
    assert "deletionTimestamp" not in pod["metadata"]


def test_custom_taints_stay_and_evict(env: KubeletEnv) -> None:
    """A taint that an administrator sets is left alone, and its NoExecute evicts at once."""
    env.add_pod("p")
    taint = {"key": "maintenance", "value": "yes", "effect": "NoExecute"}
    env.cluster.client.patch("v1", "Node", "node-a", {"spec": {"taints": [taint]}})
    assert env.cluster.settle()
    assert not env.has_pod("p")
    env.advance(600)
    assert [t["key"] for t in env.node_object()["spec"]["taints"]] == ["maintenance"]
