"""Volumes that name their artifact, on a real cluster."""

import pytest

from gpustack_delivery.decisions.pods.pulling import PULL_EARLY_LABEL, PULL_POD_LABEL
from tests.cluster.cluster import Cluster, resolved
from tests.cluster.pods import events, hashes, named_pod
from tests.cluster.waiting import eventually


@pytest.mark.every_version
def test_a_pod_created_before_its_artifact_starts_once_that_exists(cluster: Cluster) -> None:
    namespace = cluster.namespace("early")
    cluster.kubectl("label", "ns", namespace, "pod-security.kubernetes.io/enforce=restricted")
    body = named_pod("reader", namespace, "late", "node-1", "sha256sum /model/config.json")
    body["metadata"]["labels"] = {PULL_EARLY_LABEL: "true"}
    body["spec"]["containers"][0]["securityContext"] = {
        "runAsNonRoot": True,
        "runAsUser": 1000,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    cluster.apply(body)

    def reasons() -> set[str]:
        return {event["reason"] for event in events(cluster, "reader", namespace)}

    eventually(lambda: {"FailedMount", "PulledEarly"} <= reasons(), "the pull", instead=reasons)
    resolved(cluster, namespace, "late", "demo/model", allowPatterns=["*.json"])
    assert hashes(cluster, "reader", namespace)
    eventually(lambda: "ModelMounted" in reasons(), "the plugin's Event", instead=reasons)
    listing = ("get", "pods", "-n", namespace, "-l", PULL_POD_LABEL, "-o", "name")
    eventually(lambda: not cluster.kubectl(*listing), "the pull Pod is gone")
