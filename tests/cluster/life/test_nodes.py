"""Node and plugin disruptions while Pods use models."""

import json
import os
import signal
from typing import Any

import pytest

from tests.cluster import nodes
from tests.cluster.cluster import NAMESPACE, Cluster, resolved, restart_node
from tests.cluster.pods import hashes, pod, wait_for_more_reads
from tests.cluster.waiting import eventually

_PLUGINS = "daemonset/gpustack-delivery-model-manager"
_READ = "while sha256sum /model/config.json; do sleep 1; done"


@pytest.fixture
def artifact(cluster: Cluster) -> dict[str, Any]:
    """An artifact of the small model, in a namespace of the test's own."""
    return resolved(cluster, cluster.namespace("life"), "model", "demo/model")


def kill_plugin(cluster: Cluster, node: int) -> None:
    """Kill a node's plugin with SIGKILL."""
    found = nodes.processes(cluster.config, node, "gpustack-delivery model-manager")
    assert found
    for process in found:
        os.kill(process, signal.SIGKILL)


def test_a_pod_restarts_with_its_cached_model_after_a_hard_reboot(
    cluster: Cluster, artifact: dict[str, Any]
) -> None:
    namespace = artifact["metadata"]["namespace"]
    cluster.apply(pod("reader", artifact, "node-2", _READ))
    hashes(cluster, "reader", namespace)
    nodes.stop(cluster.config, 2)
    restart_node(cluster, 2)
    restarted = "{.status.containerStatuses[0].restartCount}"
    where = ("get", "pod", "reader", "-n", namespace, "-o", f"jsonpath={restarted}")
    eventually(
        lambda: cluster.kubectl(*where) not in {"", "0"},
        "the Pod's container starts again",
    )
    wait_for_more_reads(cluster, "reader", namespace)
    assert cluster.received("node-2").total() == 0
    resolved(cluster, namespace, "later", "demo/model")


def test_a_mount_survives_killing_kubelet_and_plugin(
    cluster: Cluster, artifact: dict[str, Any]
) -> None:
    """The Pod keeps reading, and a new Pod mounts once both have restarted."""
    namespace = artifact["metadata"]["namespace"]
    cluster.apply(pod("reader", artifact, "node-1", _READ))
    hashes(cluster, "reader", namespace)
    (kubelet,) = nodes.processes(cluster.config, 1, "kubelet --v=2")
    os.kill(kubelet, signal.SIGKILL)
    kill_plugin(cluster, 1)
    wait_for_more_reads(cluster, "reader", namespace)
    cluster.apply(pod("next", artifact, "node-1", _READ))
    hashes(cluster, "next", namespace)


def test_a_download_survives_killing_the_plugin(cluster: Cluster) -> None:
    namespace = cluster.namespace("interrupted")
    artifact = resolved(cluster, namespace, "large", "demo/large")
    size = artifact["status"]["resolved"]["sizeBytes"]
    cluster.set_setting("model-store-download-bandwidth", "20Mi")
    try:
        before = cluster.received("node-1")["hub"]
        cluster.apply(pod("reader", artifact, "node-1", _READ))
        eventually(
            lambda: cluster.received("node-1")["hub"] >= before + size // 3,
            "a third is downloaded",
        )
        kill_plugin(cluster, 1)
        hashes(cluster, "reader", namespace)
        assert cluster.received("node-1")["hub"] < size
    finally:
        cluster.set_setting("model-store-download-bandwidth", "0")


def test_a_mount_survives_a_plugin_rollout(cluster: Cluster, artifact: dict[str, Any]) -> None:
    """The Pod keeps reading during a DaemonSet rollout, and can be deleted afterwards."""
    namespace = artifact["metadata"]["namespace"]
    cluster.apply(pod("reader", artifact, "node-1", _READ))
    hashes(cluster, "reader", namespace)
    cluster.kubectl("rollout", "restart", _PLUGINS, "-n", NAMESPACE)
    cluster.kubectl("rollout", "status", _PLUGINS, "-n", NAMESPACE, "--timeout=10m")
    wait_for_more_reads(cluster, "reader", namespace)
    cluster.kubectl("delete", "pod", "reader", "-n", namespace, "--timeout=10m")


def test_a_pod_that_arrives_before_the_plugin_gets_its_model(cluster: Cluster) -> None:
    """Once the plugin runs, it mounts the model without first failing with a progress message.

    kubelet is already backing off, and another failed call would lengthen the delay.
    """
    namespace = cluster.namespace("early")
    artifact = resolved(cluster, namespace, "model", "demo/model", allowPatterns=["config.json"])

    def select_nodes(value: str | None) -> None:
        patch = json.dumps({"spec": {"template": {"spec": {"nodeSelector": {"absent": value}}}}})
        cluster.kubectl("patch", _PLUGINS, "-n", NAMESPACE, "--type=merge", "-p", patch)

    def events() -> str:
        return cluster.kubectl("get", "events", "-n", namespace)

    select_nodes("true")
    try:
        eventually(
            lambda: not nodes.processes(cluster.config, 1, "gpustack-delivery model-manager"),
            "the plugin is gone",
        )
        cluster.apply(pod("reader", artifact, "node-1", _READ))
        eventually(lambda: "FailedMount" in events(), "kubelet has tried")
    finally:
        select_nodes(None)
    hashes(cluster, "reader", namespace)
    assert "materializing" not in events()
    cluster.kubectl("rollout", "status", _PLUGINS, "-n", NAMESPACE, "--timeout=10m")


def test_a_drain_evicts_the_pod_and_leaves_plugin_and_worker_available(
    cluster: Cluster, artifact: dict[str, Any]
) -> None:
    namespace = artifact["metadata"]["namespace"]
    cluster.apply(pod("reader", artifact, "node-1", _READ))
    hashes(cluster, "reader", namespace)
    flags = ("--ignore-daemonsets", "--delete-emptydir-data", "--force", "--timeout=10m")
    try:
        cluster.kubectl("drain", "node-1", *flags)
        assert not cluster.get("pod", "reader", namespace)
        assert cluster.metrics("node-1")
        resolved(cluster, namespace, "meanwhile", "demo/model")
    finally:
        cluster.kubectl("uncordon", "node-1")


def test_the_volume_of_a_force_deleted_pod_is_unmounted(
    cluster: Cluster, artifact: dict[str, Any]
) -> None:
    namespace = artifact["metadata"]["namespace"]
    cluster.apply(pod("reader", artifact, "node-1", _READ))
    hashes(cluster, "reader", namespace)
    uid = cluster.get("pod", "reader", namespace)["metadata"]["uid"]
    table = (*nodes.enter(cluster.config, 1), "cat", "/proc/self/mountinfo")
    assert uid in cluster.config.run(*table)
    cluster.kubectl("delete", "pod", "reader", "-n", namespace, "--force", "--grace-period=0")
    eventually(
        lambda: uid not in cluster.config.run(*table),
        "the mount is gone",
    )
