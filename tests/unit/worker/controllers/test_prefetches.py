"""The ModelPrefetch controller: idle clusters, retries and rejected Pods."""

from gpustack_delivery.api_types.artifact import FINALIZER
from gpustack_delivery.api_types.resources import (
    EVENTS,
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    NODES,
    PODS,
)
from gpustack_delivery.errors import ForbiddenError
from tests.unit.decisions.builders import DIGEST
from tests.unit.worker.controllers.prefetch_harness import (
    add,
    add_artifact,
    add_prefetch,
    add_report,
    cluster,
    model_entry,
    pinned,
    pods,
    prefetch_spec,
    reason,
    running,
    status,
)

PINNED = {"pinned": True}


def test_an_idle_cluster_causes_no_writes() -> None:
    kube = cluster("node-a")
    add_report(kube, "node-a", model_entry("Downloading", downloadedBytes=1))
    with running(kube) as run:
        add_prefetch(kube, retention=PINNED)
        run.until(lambda: pinned(kube, "node-a") == [DIGEST])
        run.advance(60)
        before = kube.count("apply"), kube.count("create")
        add_report(kube, "node-a", model_entry("Downloading", downloadedBytes=500))
        run.advance(3600)
        assert (kube.count("apply"), kube.count("create")) == before


def test_nothing_is_warmed_without_a_binding() -> None:
    """Without a binding, no budget would limit the prefetch."""
    kube = cluster("node-a")
    with running(kube) as run:
        add_prefetch(kube, bindingRef={"name": "deleted"})
        run.until(lambda: reason(kube, MODEL_PREFETCHES, "warm", "Degraded") == "BindingMissing")
        assert not pods(kube)


def test_a_failed_attempt_is_replaced_after_its_pause() -> None:
    """A failed warm-up Pod is kept during the backoff, and then replaced by a new one."""
    kube = cluster("node-a")
    with running(kube) as run:
        add_prefetch(kube)
        run.until(lambda: pods(kube))
        (first,) = kube.all(PODS)
        kube.put(PODS, first | {"status": {"phase": "Failed"}})
        run.advance(1)
        assert len(kube.all(PODS)) == kube.count("create pods") == 1
        run.advance(60)
        (second,) = kube.all(PODS)
        assert second["metadata"]["name"] != first["metadata"]["name"]
        attempt = second["metadata"]["annotations"]["worker.gpustack.ai/model-prefetch-attempt"]
        assert attempt == "2"


def test_a_pod_missing_from_the_cache_is_not_duplicated() -> None:
    """A warm-up Pod that the informer does not see causes neither a second Pod nor an Event."""
    kube = cluster("node-a")
    with running(kube) as run:
        add_prefetch(kube)
        run.until(lambda: pods(kube))
        (pod,) = kube.all(PODS)
        pod["metadata"]["labels"] = {}
        pod["metadata"]["ownerReferences"] = []
        kube.put(PODS, pod)  # hides it from the informer
        run.advance(60)
        assert len(kube.all(PODS)) == 1
        assert kube.all(EVENTS) == []


def test_a_rejected_pod_is_an_event_and_the_plan_continues() -> None:
    """After a quota error the status is still written, and the Pod is retried."""
    kube = cluster("node-a")
    kube.failing["create pods"] = ForbiddenError("exceeded quota", code=403)
    with running(kube) as run:
        add_prefetch(kube)
        run.until(lambda: kube.all(EVENTS))
        (event,) = kube.all(EVENTS)
        assert event["reason"] == "WarmUpRefused"
        assert event["type"] == "Warning"
        assert "node-a" in event["message"]
        assert "quota" in event["message"]
        assert status(kube, MODEL_PREFETCHES, "warm")["desiredNodes"] == 1
        kube.failing.clear()
        run.advance(30)
        assert pods(kube) == ["node-a"]


def test_an_invalid_placement_is_reported_and_warms_nothing() -> None:
    kube = cluster("node-a")
    with running(kube) as run:
        add_prefetch(kube, placement={"instanceTypes": ["a"], "nodeSelector": {}})
        run.until(
            lambda: reason(kube, MODEL_PREFETCHES, "warm", "Progressing") == "PlacementInvalid"
        )
        assert pods(kube) == []


def test_a_prefetch_of_a_claim_uses_no_budget_and_is_not_requeued() -> None:
    """A claim's artifact has no digest, so no warm-up Pod will ever be created."""
    kube = cluster("node-a")
    (artifact,) = kube.all(MODEL_ARTIFACTS)
    artifact["spec"] = {"source": {"persistentVolumeClaim": {"claimName": "weights"}}}
    artifact["status"]["resolved"] = {"resolvedTime": "2026-01-01T00:00:00Z"}
    kube.put(MODEL_ARTIFACTS, artifact)
    with running(kube) as run:
        add_prefetch(kube)
        run.until(lambda: reason(kube, MODEL_PREFETCHES, "warm", "Progressing"))
        run.advance(60)
        assert status(kube, MODEL_STORE_BINDINGS, "binding").get("usedBytes") == "0"
        run.advance(60)
        run.reconciles.clear()
        run.advance(5)
        assert not run.reconciles


def test_rejected_pods_of_many_targets_wait_thirty_seconds() -> None:
    """Refused warm-up Pods are not retried early, even with more nodes than fit one batch."""
    kube = cluster(*(f"node-{number}" for number in range(9)))
    kube.failing["create pods"] = ForbiddenError("exceeded quota", code=403)
    add_prefetch(kube)
    with running(kube) as run:
        run.advance(5)
        before = kube.count("create pods")
        run.advance(20)
        assert kube.count("create pods") == before


def test_a_pending_pod_is_replaced_to_tolerate_a_new_taint() -> None:
    kube = cluster("node-a")
    add_prefetch(kube)
    with running(kube) as run:
        run.advance(60)
        taint = {"key": "dedicated", "effect": "NoSchedule"}
        kube.put(NODES, kube.stored(NODES, "node-a") | {"spec": {"taints": [taint]}})
        run.advance(5)
        (pod,) = kube.all(PODS)
        assert taint | {"operator": "Equal"} in pod["spec"].get("tolerations", ())


def test_a_pending_pod_is_replaced_for_another_artifact_of_the_same_digest() -> None:
    """When a prefetch's `artifactRef` changes, its pending warm-up Pod is replaced.

    The old Pod's volume names the old artifact, which the plugin may refuse to mount.
    """
    kube = cluster("node-a")
    add_prefetch(kube)
    add_artifact(kube, "renamed")
    with running(kube) as run:
        spec = prefetch_spec(artifactRef={"name": "renamed"})
        add(kube, MODEL_PREFETCHES, "warm", spec, generation=2)
        run.settle()
        kube.remove(MODEL_ARTIFACTS, "model", "team-a")
        run.advance(5)
        (pod,) = kube.all(PODS)
        assert pod["spec"]["volumes"][0]["csi"]["volumeAttributes"]["artifact"] == "renamed"


def test_a_terminating_artifact_is_still_warmed() -> None:
    """New Pods can mount a terminating artifact for as long as a consumer holds it."""
    kube = cluster("node-a")
    (artifact,) = kube.all(MODEL_ARTIFACTS)
    artifact["metadata"] |= {"finalizers": [FINALIZER], "deletionTimestamp": "2026-09-25T06:00:00Z"}
    kube.put(MODEL_ARTIFACTS, artifact)
    add_prefetch(kube)
    with running(kube):
        assert pods(kube) == ["node-a"]
