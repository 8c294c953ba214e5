"""End-to-end model delivery on a real cluster."""

import hashlib
from functools import partial
from typing import Any

import pytest

from tests.cluster.cluster import Cluster, resolved
from tests.cluster.pods import hashes, pod
from tests.cluster.waiting import eventually


@pytest.mark.every_version
def test_a_model_is_delivered(cluster: Cluster) -> None:
    """Pods on both nodes read the right weights; the second node gets them from the first."""
    namespace = cluster.namespace("delivery")
    artifact = resolved(cluster, namespace, "minilm", "demo/model")
    weights = next(cluster.model_folder().glob("*.safetensors"))
    wanted = hashlib.sha256(weights.read_bytes()).hexdigest()
    for node in ("node-1", "node-2"):
        cluster.apply(pod(node, artifact, node, f"sha256sum /model/{weights.name}"))
        assert hashes(cluster, node, namespace) == [wanted]
        eventually(
            partial(_holds, cluster, node, artifact),
            f"{node} reports the model",
        )
    assert not cluster.received("node-2")["hub"]


@pytest.mark.every_version
def test_kubelet_thresholds_are_read(cluster: Cluster) -> None:
    """Each NodeModelStore has its kubelet's eviction threshold."""
    eventually(
        lambda: all(
            store["spec"].get("kubelet", {}).get("nodefsAvailable") == "2%"
            for store in cluster.get("nodemodelstores.worker.gpustack.ai")["items"]
        ),
        "every kubelet is read",
    )


def _holds(cluster: Cluster, node: str, artifact: dict[str, Any]) -> bool:
    """Return whether a NodeModelStore lists an artifact's digest, which peers need to find it."""
    status = cluster.get("nodemodelstores.worker.gpustack.ai", node).get("status") or {}
    wanted = artifact["status"]["resolved"]["manifestDigest"]
    return any(model["digest"] == wanted for model in status.get("models") or ())
