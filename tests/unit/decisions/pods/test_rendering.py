"""Rendering an artifact's volume and a prefetch's warm-up Pods, and parsing such Pods."""

from dataclasses import replace
from typing import Any

import pytest

from gpustack_delivery.api_types.prefetch import LABEL_PREFETCH, ModelPrefetch
from gpustack_delivery.decisions.pods.rendering import (
    ATTEMPT,
    PodAdditions,
    Taint,
    WarmUpPod,
    WarmUpTemplate,
    volume,
    warm_up,
)
from tests.unit.decisions.builders import DIGEST, OTHER, artifact, claimed, prefetch, rendering

DEDICATED = Taint("dedicated", "gpu", "NoSchedule")


def rendered(name: str = "warm", node: str = "node-a", attempt: int = 1, **how: Any) -> Any:
    """Return the warm-up Pod that a prefetch creates to download its model to a node."""
    return warm_up(prefetch(name), node, attempt, rendering(**how))


def read(body: Any, **status: Any) -> WarmUpPod:
    """Parse a Pod with this status as a `WarmUpPod`."""
    return WarmUpPod.from_wire({**body, "status": status})


def test_the_volume_is_read_only_and_names_the_artifact() -> None:
    plain = volume(artifact())
    secret = volume(artifact(secret="hub-token"), "weights")
    assert plain == {
        "name": "model",
        "csi": {
            "driver": "model.csi.gpustack.ai",
            "readOnly": True,
            "volumeAttributes": {
                "artifact": "model",
                "artifactUID": "uid-model",
                "manifestDigest": DIGEST,
            },
        },
    }
    assert secret["name"] == "weights"
    assert secret["csi"]["nodePublishSecretRef"] == {"name": "hub-token"}
    unresolved = volume(artifact(digest=""))["csi"]["volumeAttributes"]
    assert unresolved["manifestDigest"] == ""
    assert "nodePublishSecretRef" not in volume(claimed())["csi"]


def test_the_pod_has_two_labels_and_an_owner() -> None:
    """A warm-up Pod is owned by its prefetch, and labelled only with that name and the digest."""
    plain = prefetch()
    labelled = replace(plain, metadata=replace(plain.metadata, labels={"team": "a"}))
    metadata = warm_up(labelled, "node-a", 1, rendering())["metadata"]
    assert metadata["labels"] == {
        "worker.gpustack.ai/model-prefetch": "warm",
        "worker.gpustack.ai/model-prefetch-digest": DIGEST.removeprefix("sha256:")[:32],
    }
    (owner,) = metadata["ownerReferences"]
    assert owner["kind"] == "ModelPrefetch"
    assert owner["uid"] == "uid-warm"
    assert owner["controller"] is True
    assert metadata["namespace"] == "team-a"


def test_names_are_bounded_and_tell_attempts_apart() -> None:
    long = "p" * 250
    pods = [rendered(long, node, attempt) for node in ("a" * 240, "a" * 241) for attempt in (1, 2)]
    names = [pod["metadata"]["name"] for pod in pods]
    assert len(set(names)) == 4
    assert all(len(name) <= 253 for name in names)
    labels = pods[0]["metadata"]["labels"]
    assert len(labels["worker.gpustack.ai/model-prefetch"]) <= 63
    assert rendered()["metadata"]["name"] == rendered()["metadata"]["name"]
    assert rendered()["metadata"]["name"].startswith("warm-warmup-node-a-")


def test_only_permanent_taints_are_tolerated() -> None:
    """A warm-up Pod does not tolerate the taints of unhealthy, starting or terminating nodes."""
    keys = (
        "node.kubernetes.io/unschedulable",
        "node.cloudprovider.kubernetes.io/shutdown",
        "karpenter.sh/disrupted",
        "karpenter.sh/unregistered",
        "ToBeDeletedByClusterAutoscaler",
        "DeletionCandidateOfClusterAutoscaler",
        "aws-node-termination-handler/spot-itn",
        "cloud.google.com/impending-node-termination",
        "startup-taint.cluster-autoscaler.kubernetes.io/agent",
        "status-taint.cluster-autoscaler.kubernetes.io/repair",
        "readiness.k8s.io/NetworkReady",
        "node.cluster.x-k8s.io/uninitialized",
        "cni.istio.io/not-ready",
        "node.gardener.cloud/critical-components-not-ready",
        "ebs.csi.aws.com/agent-not-ready",
        "model.csi.gpustack.ai/agent-not-ready",
    )
    transient = [Taint(key, effect="NoSchedule") for key in keys]
    keyed = Taint("spot", effect="NoExecute")
    body = warm_up(prefetch(), "node-a", 1, rendering("image", DEDICATED, keyed, *transient))
    assert body["spec"]["tolerations"] == [
        {"key": "dedicated", "operator": "Equal", "value": "gpu", "effect": "NoSchedule"},
        {"key": "spot", "operator": "Equal", "effect": "NoExecute"},
    ]
    assert Taint.from_wire({"key": "spot", "effect": "NoExecute"}) == keyed


@pytest.mark.parametrize("priority", [0, 1_000_000])
def test_a_warm_up_pod_does_not_keep_karpenter_from_removing_its_node(priority: int) -> None:
    """For Karpenter, the Pod must cost nothing to evict, yet not offset another Pod's cost."""
    cost = int(rendered()["metadata"]["annotations"]["controller.kubernetes.io/pod-deletion-cost"])
    assert -1 < 1 + cost / 2**27 + priority / 2**25 <= 0


def test_a_warm_up_pod_does_not_keep_the_cluster_autoscaler_from_removing_its_node() -> None:
    """The Pod fits only its own node, so the autoscaler must not try to move it."""
    annotations = rendered()["metadata"]["annotations"]
    assert annotations["cluster-autoscaler.kubernetes.io/safe-to-evict"] == "true"
    assert annotations["cluster-autoscaler.kubernetes.io/daemonset-pod"] == "true"


def test_configured_additions_are_applied() -> None:
    asked = PodAdditions(
        {"team": "ml", LABEL_PREFETCH: "x"}, {"owner": "me", ATTEMPT: "9"}, ("registry",)
    )
    body = warm_up(prefetch(), "node-a", 1, WarmUpTemplate(artifact(), "image", (), asked))
    metadata = body["metadata"]
    usual = rendered()["metadata"]
    assert metadata["labels"] == usual["labels"] | {"team": "ml"}
    assert metadata["annotations"].keys() == usual["annotations"].keys() | {"owner"}
    assert metadata["annotations"][ATTEMPT] == "1"
    assert body["spec"]["imagePullSecrets"] == [{"name": "registry"}]


def test_the_fingerprint_changes_with_the_template() -> None:
    base = rendering()
    others = {
        rendering("other").fingerprint,
        WarmUpTemplate(artifact("other"), "image").fingerprint,
        rendering("image", DEDICATED).fingerprint,
    }
    assert len(others | {base.fingerprint}) == 4
    cordon = Taint("node.kubernetes.io/unschedulable", effect="NoSchedule")
    assert rendering("image", cordon).fingerprint == base.fingerprint
    assert base.digest == DIGEST
    with pytest.raises(ValueError, match="with a digest"):
        _ = WarmUpTemplate(artifact(digest=""), "image").digest


def test_a_rendered_pod_is_parsed_back_before_and_after_scheduling() -> None:
    body = rendered(attempt=3)
    pod = read(body)
    assert pod.node == "node-a"
    assert pod.digest == DIGEST
    assert pod.attempt == 3
    assert pod.phase == "Pending"
    assert pod.finished_at is None
    assert pod.fingerprint == rendering().fingerprint
    assert pod.is_live
    body["spec"]["nodeName"] = "node-b"
    assert read(body).node == "node-b"


def test_an_injected_volume_hides_no_digest() -> None:
    """A warm-up Pod's digest is still found if a webhook inserts another CSI volume before ours."""
    body = rendered()
    secrets = {"driver": "secrets-store.csi.k8s.io", "volumeAttributes": {"class": "vault"}}
    body["spec"]["volumes"].insert(0, {"name": "secrets", "csi": secrets})
    assert read(body).digest == DIGEST


def test_a_foreign_pod_with_our_label_has_no_target() -> None:
    body: Any = {
        "metadata": {"name": "x", "namespace": "team-a"},
        "spec": {"volumes": [{"name": "tmp", "emptyDir": {}}]},
    }
    pod = read(body)
    assert pod.node == ""
    assert pod.digest is None
    assert pod.attempt == 1
    assert not pod.belongs_to(prefetch())
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a", "b"]}]}]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    body["spec"]["affinity"] = {"nodeAffinity": required}
    assert read(body).node == ""


def test_a_pod_belongs_only_to_the_prefetch_with_its_owners_uid() -> None:
    pod = read(rendered())
    assert pod.belongs_to(prefetch())
    assert not pod.belongs_to(prefetch("other"))
    again = ModelPrefetch.from_wire({"metadata": {"name": "warm", "uid": "another"}, "spec": {}})
    assert not pod.belongs_to(again)


@pytest.mark.parametrize(("code", "phase"), [(0, "Succeeded"), (1, "Failed")])
def test_an_injected_sidecar_does_not_keep_a_pod_live(code: int, phase: str) -> None:
    """A warm-up Pod counts as finished when its own container exits, even if a sidecar runs on.

    Its annotations also opt out of Istio's and Linkerd's injection.
    """
    body = rendered()
    assert body["metadata"]["annotations"]["sidecar.istio.io/inject"] == "false"
    assert body["metadata"]["annotations"]["linkerd.io/inject"] == "disabled"
    proxy = {"name": "proxy", "state": {"running": {}}}
    ended = {"exitCode": code, "finishedAt": "1970-01-01T00:01:00Z"}
    containers = [proxy, {"name": "warmup", "state": {"terminated": ended}}]
    pod = read(body, phase="Running", containerStatuses=containers)
    assert pod.phase == phase
    assert pod.finished_at == 60.0
    assert pod.is_live is False
    started = [proxy, {"name": "warmup", "state": {"running": {}}}]
    assert read(body, phase="Running", containerStatuses=started).is_live


@pytest.mark.parametrize(
    ("status", "finished"),
    [
        (
            {
                "containerStatuses": [
                    {"state": {"terminated": {"finishedAt": "1970-01-01T00:01:00Z"}}}
                ]
            },
            60.0,
        ),
        ({"conditions": [{"lastTransitionTime": "1970-01-01T00:02:00Z"}]}, 120.0),
        ({"containerStatuses": [{}], "conditions": [{"lastTransitionTime": None}]}, 30.0),
    ],
)
def test_the_finish_time_comes_from_container_condition_or_creation(
    status: dict[str, Any], finished: float
) -> None:
    body = rendered()
    body["metadata"]["creationTimestamp"] = "1970-01-01T00:00:30Z"
    pod = read(body, phase="Failed", **status)
    assert pod.finished_at == finished
    assert not pod.is_live


def test_the_digest_label_follows_the_digest() -> None:
    other = warm_up(prefetch(), "node-a", 1, WarmUpTemplate(artifact(digest=OTHER), "image"))
    assert other["metadata"]["name"] != rendered()["metadata"]["name"]
    assert other["metadata"]["labels"] != rendered()["metadata"]["labels"]
