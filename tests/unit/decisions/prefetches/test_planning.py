"""Prefetch plans: Pods to create and delete, lapses and the requeue delay."""

from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from gpustack_delivery.api_types.node_store import ModelEntry, ModelState
from gpustack_delivery.api_types.stores import BindingSpec
from gpustack_delivery.decisions.pods.rendering import WarmUpPod
from gpustack_delivery.decisions.prefetches import retention
from gpustack_delivery.decisions.prefetches.allotment import Request, allot
from gpustack_delivery.decisions.prefetches.planning import (
    INITIAL_BACKOFF_SECONDS,
    MAX_BACKOFF_SECONDS,
    NEXT_BATCH_SECONDS,
    PODS_PER_RECONCILE,
    STALL_SECONDS,
    PodProgress,
    PrefetchFacts,
    PrefetchPlan,
    backoff_seconds,
    plan,
)
from tests.unit.decisions.builders import DIGEST, HOUR, NOW, OTHER, artifact, entry, pod, prefetch

NODES = ("node-a", "node-b")
BINDING = BindingSpec(("pool",), 1 << 30)
DOWNLOADING = ModelState.DOWNLOADING
FAILED = ModelState.FAILED


def facts(
    entries: Mapping[str, ModelEntry] | None = None,
    pods: Sequence[WarmUpPod] = (),
    *,
    targets: Sequence[str] = ("node-a",),
    **more: Any,
) -> PrefetchFacts:
    """Return the input to `plan` for a prefetch with these node status entries and warm-up Pods."""
    subject = more.pop("prefetch", prefetch())
    model = more.pop("artifact", artifact())
    entries = entries or {}
    digest = model.status.digest if model else None
    lapsed = retention.lapsed(subject, entries, NOW) if digest else frozenset()
    request = Request(subject, BINDING, digest, 1, frozenset(targets), lapsed=lapsed)
    (share,) = allot([request], {}).values()
    more.setdefault("fingerprints", dict.fromkeys(targets, "now"))
    return PrefetchFacts(subject, model, share, entries, pods, **more)


def created(plan: PrefetchPlan) -> list[tuple[str, int]]:
    """Return the node and the attempt number of each Pod that the plan creates."""
    return [(attempt.node, attempt.number) for attempt in plan.create]


def deleted(plan: PrefetchPlan) -> list[str]:
    """Return the names of the Pods to delete."""
    return [pod.metadata.name for pod in plan.delete]


def test_every_waiting_target_gets_one_pod() -> None:
    """Each target node without the model gets a warm-up Pod, even if it is already downloading."""
    entries = {"node-b": entry(DOWNLOADING), "node-c": entry()}
    planned = plan(facts(entries, targets=("node-a", "node-b", "node-c")), NOW)
    assert created(planned) == [("node-a", 1), ("node-b", 1)]
    assert planned.requeue_seconds is None


def test_many_targets_come_in_batches() -> None:
    """One reconcile creates at most eight Pods, in order, and requeues soon for the rest."""
    names = [f"node-{number:02}" for number in range(20)]
    planned = plan(facts(targets=names), NOW)
    assert created(planned) == [(name, 1) for name in names[:PODS_PER_RECONCILE]]
    assert planned.requeue_seconds == NEXT_BATCH_SECONDS


def test_a_replacement_beyond_the_batch_keeps_the_old_pod() -> None:
    """A failed Pod is deleted only when its replacement is created."""
    names = [f"node-{number}" for number in range(PODS_PER_RECONCILE + 1)]
    old = [pod(name, "Failed", finished_at=NOW - HOUR) for name in names]
    planned = plan(facts(pods=old, targets=names), NOW)
    assert len(planned.create) == PODS_PER_RECONCILE
    assert deleted(planned) == [each.metadata.name for each in old[:-1]]


def test_a_node_has_at_most_one_live_pod() -> None:
    """Of two live Pods, the later is deleted."""
    assert plan(facts(pods=[pod("node-a", "Pending")]), NOW).create == ()
    planned = plan(facts(pods=[pod("node-a", attempt=2), pod("node-a")]), NOW)
    assert created(planned) == []
    assert deleted(planned) == ["pod-node-a-2"]


def test_pods_of_other_nodes_or_digests_are_deleted() -> None:
    """Terminating Pods are not deleted again."""
    pods = [
        pod("elsewhere"),
        pod("node-a", attempt=2, digest=OTHER),
        pod("gone", terminating=True),
        pod("node-a", attempt=3),
    ]
    assert deleted(plan(facts(pods=pods), NOW)) == ["pod-elsewhere-1", "pod-node-a-2"]
    assert deleted(plan(facts(pods=pods, artifact=None), NOW)) == [
        "pod-elsewhere-1",
        "pod-node-a-2",
        "pod-node-a-3",
    ]


def test_a_terminating_attempt_does_not_hold_up_the_next() -> None:
    """While a warm-up Pod terminates, its successor is created with the next attempt number."""
    planned = plan(facts(pods=[pod("node-a", attempt=4, terminating=True)]), NOW)
    assert created(planned) == [("node-a", 5)]
    assert deleted(planned) == []


@pytest.mark.parametrize("phase", ["Failed", "Succeeded"])
def test_a_finished_pod_is_replaced_after_its_backoff(phase: str) -> None:
    """A warm-up Pod is retried if it failed, or succeeded without its node reporting Ready."""
    ended = pod("node-a", phase, attempt=2, finished_at=NOW - 15.0)
    planned = plan(facts(pods=[ended]), NOW)
    assert planned.create == ()
    assert planned.delete == ()
    assert planned.requeue_seconds == 5.0
    later = plan(facts(pods=[ended]), NOW + 5.0)
    assert created(later) == [("node-a", 3)]
    assert deleted(later) == ["pod-node-a-2"]


def test_backoff_doubles_up_to_half_an_hour() -> None:
    """A huge attempt number does not overflow."""
    assert [backoff_seconds(number) for number in (1, 2, 3)] == [10.0, 20.0, 40.0]
    assert backoff_seconds(1) == INITIAL_BACKOFF_SECONDS
    assert backoff_seconds(50) == backoff_seconds(10**9) == MAX_BACKOFF_SECONDS


def test_backoff_starts_now_without_a_finish_time() -> None:
    planned = plan(facts(pods=[pod("node-a", "Failed")]), NOW)
    assert planned.requeue_seconds == INITIAL_BACKOFF_SECONDS


def test_a_failed_nodes_retry_time_is_respected() -> None:
    """No warm-up Pod is created before the node's retry time, unless that is absurdly far off."""
    entries = {"node-a": entry(FAILED, retry_time=NOW + 60.0)}
    planned = plan(facts(entries), NOW)
    assert planned.create == ()
    assert planned.requeue_seconds == 60.0
    assert created(plan(facts(entries), NOW + 60.0)) == [("node-a", 1)]
    assert created(plan(facts({"node-a": entry(FAILED)}), NOW)) == [("node-a", 1)]
    of_a_wrong_clock = entry(FAILED, retry_time=NOW + 365 * 86400.0)
    assert created(plan(facts({"node-a": of_a_wrong_clock}), NOW)) == [("node-a", 1)]


def test_pods_of_ready_and_lapsed_targets_are_deleted() -> None:
    """A running warm-up Pod may finish on a ready node, but not where the TTL has expired."""
    pods = [
        pod("node-a", "Succeeded", finished_at=NOW),
        pod("node-a", attempt=2),
        pod("node-a", "Failed", attempt=3, terminating=True),
    ]
    ready = plan(facts({"node-a": entry()}, pods), NOW)
    assert deleted(ready) == ["pod-node-a-1"]
    old = entry(last_used_time=NOW - 100 * HOUR)
    subject = prefetch(retention={"ttlAfterLastUse": "48h"})
    lapsed = plan(facts({"node-a": old}, pods, prefetch=subject), NOW)
    assert deleted(lapsed) == ["pod-node-a-1", "pod-node-a-2"]


def test_an_outdated_pod_is_replaced_only_while_pending() -> None:
    """After the template changes, a pending warm-up Pod is replaced and a running one is kept."""
    pending = pod("node-a", "Pending", fingerprint="before")
    planned = plan(facts(pods=[pending]), NOW)
    assert created(planned) == [("node-a", 2)]
    assert deleted(planned) == ["pod-node-a-1"]
    assert plan(facts(pods=[pod("node-a", fingerprint="before")]), NOW).create == ()


def test_no_pods_for_an_unmountable_artifact() -> None:
    """While there is no Pod template, warm-up Pods are neither created, replaced nor deleted."""
    nothing: dict[str, Any] = {"fingerprints": {}}
    assert plan(facts(**nothing), NOW).create == ()
    pending = [pod("node-a", "Pending", fingerprint="before")]
    assert plan(facts(pods=pending, **nothing), NOW).delete == ()
    ended = [pod("node-a", "Failed", finished_at=NOW)]
    assert plan(facts(pods=ended, **nothing), NOW).requeue_seconds is None


def test_only_a_stalled_pod_is_replaced() -> None:
    """A warm-up Pod is replaced once its download has made no progress for `STALL_SECONDS`."""
    pods = [pod("node-a", "Pending")]
    first = plan(facts({"node-a": entry(DOWNLOADING, downloaded_bytes=1)}, pods), NOW)
    assert first.requeue_seconds == STALL_SECONDS
    assert first.pod_progress == {
        "uid-pod-node-a-1": PodProgress(("Pending", "Downloading", 1, ""), NOW)
    }
    later = NOW + STALL_SECONDS
    moved = facts(
        {"node-a": entry(DOWNLOADING, downloaded_bytes=2)}, pods, pod_progress=first.pod_progress
    )
    assert plan(moved, later).create == ()
    assert plan(moved, later).pod_progress["uid-pod-node-a-1"].since == later
    still = facts(
        {"node-a": entry(DOWNLOADING, downloaded_bytes=1)}, pods, pod_progress=first.pod_progress
    )
    assert plan(still, later - 1).requeue_seconds == 1.0
    given_up = plan(still, later)
    assert created(given_up) == [("node-a", 2)]
    assert deleted(given_up) == ["pod-node-a-1"]


def test_a_stalled_pod_on_a_ready_node_is_deleted() -> None:
    """A warm-up Pod that hangs after the download, while it reads the files, also times out."""
    pods = [pod("node-a")]
    first = plan(facts({"node-a": entry()}, pods), NOW)
    assert deleted(first) == []
    held = facts({"node-a": entry()}, pods, pod_progress=first.pod_progress)
    assert deleted(plan(held, NOW + STALL_SECONDS)) == ["pod-node-a-1"]


@pytest.mark.parametrize(
    ("used", "more", "lapsed"),
    [
        (49 * HOUR, {}, True),
        (49 * HOUR - 1, {}, False),
        (90 * HOUR, {"referenced": True}, False),
        (None, {}, False),
    ],
)
def test_a_copy_lapses_an_hour_after_its_ttl(
    used: float | None, more: dict[str, Any], *, lapsed: bool
) -> None:
    """A node's copy loses its pin an hour after `ttlAfterLastUse`, unless mounted or never used.

    The extra hour is needed because nodes round the time of last use down to the hour.
    """
    last = None if used is None else NOW - used
    subject = prefetch(retention={"pinned": True, "ttlAfterLastUse": "48h"})
    given = facts({"node-a": entry(last_used_time=last, **more)}, prefetch=subject)
    planned = plan(given, NOW)
    assert (given.share.allotted == frozenset()) is lapsed
    assert (planned.status.lapsed_nodes == ("node-a",)) is lapsed
    assert planned.status.ready_nodes == (0 if lapsed else 1)
    assert planned.create == ()


def test_each_unused_copy_says_when_it_lapses() -> None:
    subject = prefetch(retention={"ttlAfterLastUse": "1h"})
    entries = {
        "node-a": entry(last_used_time=NOW),
        "node-b": entry(last_used_time=NOW - HOUR),
    }
    assert list(retention.lapse_waits(subject, entries, NOW)) == [2 * HOUR, HOUR]


def with_lapsed_node(generation: int = 1, **kept: Any) -> Any:
    """Return a prefetch whose status, written for `generation`, lists node-a in `lapsedNodes`."""
    status = {"observedGeneration": generation, "lapsedNodes": ["node-a"]}
    return prefetch(status=status, retention=kept)


def test_a_lapsed_copy_that_was_collected_stays_lapsed() -> None:
    subject = with_lapsed_node(ttlAfterLastUse="48h")
    gone = plan(facts(prefetch=subject), NOW)
    assert gone.create == ()
    assert gone.status.lapsed_nodes == ("node-a",)
    back = plan(facts({"node-a": entry(DOWNLOADING)}, prefetch=subject), NOW)
    assert back.status.lapsed_nodes == ()


@pytest.mark.parametrize(
    ("subject", "artifact_digest"),
    [
        (with_lapsed_node(0, ttlAfterLastUse="48h"), DIGEST),
        (with_lapsed_node(), DIGEST),
        (with_lapsed_node(ttlAfterLastUse="48h"), ""),
    ],
)
def test_a_lapse_is_reset_by_a_change(subject: Any, artifact_digest: str) -> None:
    """A new generation, a removed TTL or an unresolved artifact clears `lapsedNodes`.

    That status field lists the nodes where the prefetch's `ttlAfterLastUse` has expired.
    """
    planned = plan(facts(prefetch=subject, artifact=artifact(digest=artifact_digest)), NOW)
    assert planned.status.lapsed_nodes == ()
    assert planned.status.downloading_nodes == 1
