"""Tests how kubelet's disk thresholds are read from configz into the NodeModelStore."""

import pytest

from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, NODES
from gpustack_delivery.errors import UnreachableError
from tests.unit.worker.controllers.node_store_harness import PATH, cluster, running, spec


def test_a_kubelet_with_configz_permission_is_called_directly() -> None:
    """The API server's node proxy is not used while the kubelet's port responds."""
    kube = cluster()
    status = {
        "nodeInfo": {"kubeletVersion": "v1.33.1+k3s1"},
        "addresses": [{"type": "InternalIP", "address": "fd00::7"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
    }
    node = kube.stored(NODES, "node-a")
    kube.put(NODES, {**node, "status": status})
    own = "https://[fd00::7]:10250/configz"
    kube.raw[own] = {"kubeletconfig": {"imageGCHighThresholdPercent": 70}}
    with running(kube) as run:
        run.until(lambda: spec(kube))
        assert spec(kube)["kubelet"] == {"imageGCHighThresholdPercent": 70}
        kube.raw[own] = UnreachableError("an untrusted certificate")
        run.advance(1801)
        run.until(lambda: spec(kube)["kubelet"]["imageGCHighThresholdPercent"] == 85)


@pytest.mark.parametrize(
    ("hard", "soft", "expected"),
    [
        ("100%", None, "100%"),
        ("100%", "5%", "5%"),
        ("20Gi", "100%", "20Gi"),
        ("10%", "25%", "25%"),
        ("10%", "5%", "10%"),
        ("10%", "100%", "10%"),
        ("100%", "20Gi", "20Gi"),
        ("20Gi", "0%", "20Gi"),
        ("2Gi", "900Mi", "2Gi"),
        (None, "15%", "15%"),
    ],
)
def test_the_threshold_that_evicts_first_is_used(
    hard: str | None, soft: str | None, expected: str
) -> None:
    """Of kubelet's hard and soft eviction thresholds the larger counts; 100% disables one."""
    kube = cluster()
    kube.raw[PATH] = evicting(hard, soft)
    with running(kube) as run:
        run.until(lambda: spec(kube))
    assert spec(kube)["kubelet"] == {"nodefsAvailable": expected}


def evicting(hard: str | None, soft: str | None) -> dict[str, object]:
    """Return a configz with thresholds for the node's filesystem."""
    kinds = {"evictionHard": hard, "evictionSoft": soft}
    return {"kubeletconfig": {kind: {"nodefs.available": text} for kind, text in kinds.items()}}


def test_a_quantity_is_compared_once_the_size_is_reported() -> None:
    """A threshold of 20Gi gives way to one of 10% once the node reports a 1 TiB disk."""
    kube = cluster()
    kube.raw[PATH] = evicting("10%", "20Gi")
    with running(kube) as run:
        run.until(lambda: spec(kube))
        assert spec(kube)["kubelet"] == {"nodefsAvailable": "20Gi"}
        status = {"capacity": {"totalBytes": 2**40, "storedBytes": 0, "usedPercent": 0}}
        kube.put(NODE_MODEL_STORES, {**kube.stored(NODE_MODEL_STORES, "node-a"), "status": status})
        run.until(lambda: spec(kube)["kubelet"] == {"nodefsAvailable": "10%"})


def test_an_invalid_configz_is_ignored() -> None:
    """The NodeModelStore is created without thresholds."""
    kube = cluster()
    kube.raw[PATH] = b"<html>"
    with running(kube) as run:
        run.until(lambda: spec(kube))
    assert "kubelet" not in spec(kube)


def test_thresholds_survive_a_restart_with_a_silent_kubelet() -> None:
    """A new worker keeps the stored disk thresholds while it cannot read kubelet's configz."""
    kube = cluster()
    with running(kube) as run:
        run.until(lambda: spec(kube))
    kube.raw[PATH] = UnreachableError("no route")
    applied = kube.count("apply")
    with running(kube) as run:
        run.until(lambda: kube.count("raw") >= 2)
    assert spec(kube)["kubelet"] == {"nodefsAvailable": "10%", "imageGCHighThresholdPercent": 85}
    assert kube.count("apply") == applied
