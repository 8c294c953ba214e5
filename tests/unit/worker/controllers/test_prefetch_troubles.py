"""Tests prefetches whose target nodes are out of service, or whose warm-up Pods are refused."""

import itertools

import pytest

from gpustack_delivery.api_types.node_store import NOTHING_MOUNTS
from gpustack_delivery.api_types.resources import MODEL_PREFETCHES, NODE_MODEL_STORES, NODES, PODS
from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.errors import ForbiddenError, InvalidError, UnreachableError
from tests.unit.decisions.builders import DIGEST
from tests.unit.worker.controllers.prefetch_harness import (
    add_prefetch,
    add_report,
    cluster,
    model_entry,
    pinned,
    pods,
    running,
    status,
)
from tests.unit.worker.harness import NAMESPACE, register
from tests.writers.invariants import node_of


def condition(kube, kind):
    found = status(kube, MODEL_PREFETCHES, "warm").get("conditions", ())
    return next((one for one in found if one["type"] == kind), {})


def counts(kube):
    found = status(kube, MODEL_PREFETCHES, "warm")
    return found.get("readyNodes", 0), found.get("downloadingNodes", 0)


def ready(kube, *, up, message=""):
    since = {"reason": "Any", "lastTransitionTime": format_time(kube.clock.now())}
    return [{"type": "Ready", "status": str(up), "message": "" if up else message, **since}]


def set_node(kube, *, up):
    kube.put(NODES, kube.stored(NODES, "node-a") | {"status": {"conditions": ready(kube, up=up)}})


def set_registration(kube, *, up):
    register(kube, "node-a", registered=up)


def set_plugin(kube, *, up):
    labels = {"app.kubernetes.io/component": "model-manager"}
    metadata = {"name": "plugin", "namespace": NAMESPACE, "labels": labels}
    metadata["creationTimestamp"] = "2020-01-01T00:00:00Z"
    body = {"spec": {"nodeName": "node-a"}, "status": {"conditions": ready(kube, up=up)}}
    kube.put(PODS, {"metadata": metadata, **body})


def set_store(kube, *, up, message=NOTHING_MOUNTS):
    store = kube.stored(NODE_MODEL_STORES, "node-a")
    conditions = ready(kube, up=up, message=message)
    kube.put(NODE_MODEL_STORES, store | {"status": store["status"] | {"conditions": conditions}})


GRACE_SECONDS = {set_node: 0, set_registration: 180, set_plugin: 60, set_store: 60}
OUTAGES = list(GRACE_SECONDS)


@pytest.mark.parametrize("has_copy", [True, False])
@pytest.mark.parametrize("switch", OUTAGES)
def test_a_new_prefetch_does_not_count_a_node_that_is_out_of_service(switch, has_copy):
    """The model is still pinned on the node, which gets a warm-up Pod if it lacks the model."""
    kube = cluster("node-a")
    entries = [model_entry()] if has_copy else []
    add_report(kube, "node-a", *entries)
    switch(kube, up=False)
    with running(kube) as run:
        run.advance(GRACE_SECONDS[switch])
        add_prefetch(kube, minReady=1, retention={"pinned": True})
        run.until(lambda: pinned(kube, "node-a") == [DIGEST] and condition(kube, "Degraded"))
        assert condition(kube, "Degraded")["reason"] == "NodeUnavailable"
        assert counts(kube) == (0, 0)
        expected_pods = 0 if has_copy else 1
        assert kube.count("create pods") == expected_pods
        switch(kube, up=True)
        run.advance(5)
        expected_counts = (1, 0) if has_copy else (0, 1)
        assert counts(kube) == expected_counts
        assert condition(kube, "Degraded")["status"] == "False"


@pytest.mark.parametrize("switch", OUTAGES)
def test_an_outage_has_a_grace_period(switch):
    """A node whose plugin is down counts as ready for a grace period; a NotReady Node gets none."""
    kube = cluster("node-a")
    grace = GRACE_SECONDS[switch]
    add_report(kube, "node-a", model_entry())
    with running(kube) as run:
        add_prefetch(kube)
        run.until(lambda: counts(kube) == (1, 0))
        switch(kube, up=False)
        run.advance(2)
        if grace:
            run.advance(grace - 10)
            assert counts(kube) == (1, 0)
        run.advance(10)
        run.advance(2)
        assert condition(kube, "Available")["status"] == "False"
    with running(kube) as run:
        run.advance(5)
        assert counts(kube) == (0, 0), "a new leader gives it no second grace period"


@pytest.mark.parametrize("has_copy", [True, False])
def test_an_invalid_configuration_stops_only_downloads(has_copy):
    """A misconfigured node counts as ready if it has the model, and as unavailable otherwise."""
    kube = cluster("node-a")
    entries = [model_entry()] if has_copy else []
    add_report(kube, "node-a", *entries)
    set_store(kube, up=False, message="no download starts")
    with running(kube) as run:
        add_prefetch(kube)
        run.advance(600)
        assert counts(kube) == (int(has_copy), 0)
        reason = "NoFailures" if has_copy else "NodeUnavailable"
        assert condition(kube, "Degraded")["reason"] == reason


@pytest.mark.parametrize(
    ("kind", "code"),
    [(InvalidError, 422), (InvalidError, 400), (ForbiddenError, 403), (UnreachableError, 500)],
)
def test_a_refused_warm_up_pod_is_quoted_and_no_node_counts_as_downloading(kind, code):
    kube = cluster(*(f"node-{number:02}" for number in range(20)))
    kube.failing["create pods"] = kind("refused", code=code, detail="Pods need a cost centre")
    with running(kube) as run:
        add_prefetch(kube)
        run.until(lambda: condition(kube, "Degraded"))
        assert condition(kube, "Degraded")["reason"] == "WarmUpRefused"
        assert "Pods need a cost centre" in condition(kube, "Degraded")["message"]
        assert counts(kube) == (0, 0)
        assert condition(kube, "Progressing")["status"] == "False"
        kube.failing.clear()
        for _ in range(12):
            run.advance(5)
        assert counts(kube) == (0, 20)
        assert condition(kube, "Degraded")["status"] == "False"


def test_refused_nodes_starve_no_other_and_cause_no_busy_loop(monkeypatch):
    """While warm-up Pods for eight nodes are refused, the ninth gets one, and retries are paced."""
    kube = cluster(*(f"node-{number}" for number in range(9)))
    numbers = itertools.count()
    create = kube.create

    def refuse_some(resource, body, *args, **kwargs):
        if resource is PODS and node_of(body) != "node-8":
            raise InvalidError("refused", code=422, detail=f"request {next(numbers)}")
        return create(resource, body, *args, **kwargs)

    monkeypatch.setattr(kube, "create", refuse_some)
    with running(kube) as run:
        add_prefetch(kube)
        for _ in range(24):
            run.advance(5)
        assert pods(kube) == ["node-8"]
        assert counts(kube) == (0, 1)
        assert next(numbers) < 8 * 20


@pytest.mark.parametrize(
    "verdict",
    [
        {"phase": "Failed", "reason": "OutOfpods", "message": "no room"},
        {"conditions": [{"type": "PodScheduled", "reason": "Unschedulable", "message": "no room"}]},
    ],
    ids=["kubelet", "scheduler"],
)
def test_a_pod_that_is_not_run_is_reported_and_does_not_count_as_downloading(verdict):
    kube = cluster("node-a")
    with running(kube) as run:
        add_prefetch(kube)
        run.until(lambda: pods(kube))
        (pod,) = kube.all(PODS)
        kube.put(PODS, pod | {"status": verdict})
        run.advance(2)
        assert counts(kube) == (0, 0)
        assert condition(kube, "Degraded")["message"].endswith("no room")
