"""A byte of a mounted model changes on a node's disk."""

import pytest

from tests.cluster.cluster import NAMESPACE, Cluster, resolved
from tests.cluster.config import ProgramFailed
from tests.cluster.pods import hashes, pod, warnings
from tests.cluster.waiting import eventually

_READ = "sha256sum /model/config.json"


def test_verify_repairs_a_damaged_model_for_new_pods(cluster: Cluster) -> None:
    """Only the damaged file is fetched again, and the Pod with the damaged copy is notified."""
    namespace = cluster.namespace("damage")
    artifact = resolved(cluster, namespace, "model", "demo/model")
    cluster.apply(pod("old", artifact, "node-1", _READ))
    good = hashes(cluster, "old", namespace)
    where = ("-n", NAMESPACE, "--field-selector=spec.nodeName=node-1", "-o", "name")
    plugin = cluster.kubectl(
        "get", "pods", "-l", "app.kubernetes.io/component=model-manager", *where
    )
    inside = ("exec", "-n", NAMESPACE, plugin.strip(), "-c", "main", "--")
    resolution = artifact["status"]["resolved"]
    tree = f"/var/lib/gpustack/models/published/{resolution['manifestDigest'][7:]}/tree"
    cluster.kubectl(*inside, "sh", "-c", f"printf X | dd of={tree}/config.json conv=notrunc")
    with pytest.raises(ProgramFailed):
        cluster.kubectl(*inside, "gpustack-delivery", "verify")

    before = cluster.received("node-1").total()
    cluster.apply(pod("new", artifact, "node-1", _READ))
    assert hashes(cluster, "new", namespace) == good
    assert 0 < cluster.received("node-1").total() - before < resolution["sizeBytes"] / 100
    eventually(
        lambda: any("ModelDamaged" in line for line in warnings(cluster, "old", namespace)),
        "the old Pod is told",
    )
    assert "gpustack_model_manager_damaged_mounts 1.0" in cluster.metrics("node-1")
    assert "0 damaged" in cluster.kubectl(*inside, "gpustack-delivery", "verify")
