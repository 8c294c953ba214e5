"""Nodes with the labels, the resources and the taint of real GPU nodes."""

from collections.abc import Iterator
from typing import Any

import pytest

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION
from tests.cluster import nodes
from tests.cluster.cluster import Cluster, resolved
from tests.cluster.gpu_nodes import label_gpu_nodes
from tests.cluster.waiting import eventually

_TAINT = "nvidia.com/gpu"


@pytest.fixture
def gpu_cluster(cluster: Cluster) -> Iterator[Cluster]:
    """A cluster with a tainted NVIDIA node and an AMD node."""
    label_gpu_nodes(cluster.kubectl, [nodes.name(node) for node in cluster.nodes()])
    cluster.kubectl("taint", "node", "node-1", f"{_TAINT}=present:NoSchedule", "--overwrite")
    yield cluster
    cluster.kubectl("taint", "node", "node-1", f"{_TAINT}-")


def test_a_prefetch_warms_the_nodes_of_an_instance_type(gpu_cluster: Cluster) -> None:
    """Only the NVIDIA node gets the model, despite its taint."""
    cluster = gpu_cluster
    namespace = cluster.namespace("warm")
    artifact = resolved(cluster, namespace, "words", "demo/model", allowPatterns=["*.txt"])
    (arch,) = {node["status"]["nodeInfo"]["architecture"] for node in cluster.get("nodes")["items"]}
    selector = {"matchLabels": {f"{_TAINT}.present": "true"}}
    accelerated = {"acceleratable": True, "acceleratorGroup": "nvidia", "arch": arch}
    cluster.apply(
        _object("ModelStore", "gpu", {"nodeSelector": selector}),
        _object("InstanceType", "a100", accelerated),
        _object(
            "ModelStoreBinding",
            "gpu",
            {"storeRefs": [{"name": "gpu"}], "quota": {"bytes": "1Gi"}},
            namespace,
        ),
    )
    spec = {
        "artifactRef": {"name": "words"},
        "bindingRef": {"name": "gpu"},
        "placement": {"instanceTypes": ["a100"]},
    }
    cluster.apply(_object("ModelPrefetch", "words", spec, namespace))

    def warm() -> bool:
        found = cluster.get(f"modelprefetches.{GROUP}", "words", namespace)
        status = found.get("status") or {}
        return status.get("readyNodes") == status.get("desiredNodes") == 1

    eventually(warm, "the prefetch is complete")
    digest = artifact["status"]["resolved"]["manifestDigest"]
    held = [
        store["metadata"]["name"]
        for store in cluster.get(f"nodemodelstores.{GROUP}")["items"]
        if any(model["digest"] == digest for model in store["status"].get("models") or ())
    ]
    assert held == ["node-1"]


def _object(kind: str, name: str, spec: dict[str, Any], namespace: str = "") -> dict[str, Any]:
    metadata = {"name": name, **({"namespace": namespace} if namespace else {})}
    version = f"{GROUP}/{STORED_VERSION}"
    return {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}
