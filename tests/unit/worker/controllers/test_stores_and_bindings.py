"""The statuses of ModelStores and ModelStoreBindings follow the cluster."""

import pytest

from gpustack_delivery.api_types.resources import (
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
    NODES,
    Json,
    Resource,
)
from gpustack_delivery.errors import UnreachableError
from tests.unit.decisions.builders import OTHER, SIZE
from tests.unit.emulated_kube import gone
from tests.unit.worker.controllers.prefetch_harness import (
    add,
    add_prefetch,
    add_report,
    cluster,
    model_entry,
    reason,
    running,
    status,
)
from tests.unit.worker.harness import add_node


def test_capacities_are_added_up_twice_a_minute_at_most() -> None:
    """A change of a node's capacity reaches the ModelStore's status only after 30 seconds."""
    kube = cluster("node-a")
    with running(kube) as run:
        assert status(kube, MODEL_STORES, "pool")["capacity"]["totalBytes"] == 100
        add_report(kube, "node-a", total=300)
        run.advance(29)
        assert status(kube, MODEL_STORES, "pool")["capacity"]["totalBytes"] == 100
        run.advance(1)
        assert status(kube, MODEL_STORES, "pool")["capacity"]["totalBytes"] == 300


def test_node_changes_of_a_large_pool_are_batched() -> None:
    """Thirty node changes in a row cost about three reconciles."""
    names = [f"node-{number}" for number in range(30)]
    kube = cluster(*names)
    with running(kube) as run:
        before = run.reconciles["stores"]
        for name in names:
            stored = kube.stored(NODE_MODEL_STORES, name)
            kube.put(NODE_MODEL_STORES, stored | {"spec": stored["spec"] | {"store": "another"}})
            run.advance(0.3)
        run.advance(3)
        assert reason(kube, MODEL_STORES, "pool", "Ready") == "Applying"
        assert run.reconciles["stores"] - before <= 4


def test_unrelated_spec_changes_cause_no_reconcile() -> None:
    kube = cluster("node-a")
    with running(kube) as run:
        reconciles = run.reconciles["stores"]
        stored = kube.stored(NODE_MODEL_STORES, "node-a")
        other = stored["spec"] | {"download": {"concurrency": 3}, "pinned": [OTHER]}
        kube.put(NODE_MODEL_STORES, stored | {"spec": other})
        run.advance(5)
        assert run.reconciles["stores"] == reconciles
        kube.put(NODE_MODEL_STORES, stored | {"spec": other | {"store": "another"}})
        run.advance(5)
        assert reason(kube, MODEL_STORES, "pool", "Ready") == "Applying"


def test_a_binding_reports_a_missing_store() -> None:
    kube = cluster("node-a")
    with running(kube) as run:
        assert status(kube, MODEL_STORE_BINDINGS, "binding")["phase"] == "Ready"
        kube.remove(MODEL_STORES, "pool")
        run.until(lambda: reason(kube, MODEL_STORE_BINDINGS, "binding", "Ready") == "StoreMissing")
        assert status(kube, MODEL_STORE_BINDINGS, "binding")["phase"] == "Error"
        add(kube, MODEL_STORES, "pool", {"nodeSelector": {}}, namespace="")
        run.until(lambda: reason(kube, MODEL_STORE_BINDINGS, "binding", "Ready") == "Accounted")
        add_report(kube, "node-a", model_entry())
        run.settle()
        add_prefetch(kube)
        small = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": SIZE - 1}}
        add(kube, MODEL_STORE_BINDINGS, "binding", small, generation=2)
        run.until(lambda: status(kube, MODEL_STORE_BINDINGS, "binding")["phase"] == "OverQuota")


@pytest.mark.parametrize("resource", [MODEL_STORES, MODEL_STORE_BINDINGS], ids=lambda r: r.kind)
def test_an_object_recreated_during_a_watch_outage_gets_its_status(resource: Resource) -> None:
    """A store or binding gets a status even if its recreation looks like an unchanged spec.

    A relist shows the deletion and the creation as one update.
    """
    kube = cluster("node-a")
    with running(kube) as run:
        run.advance(60)
        (old,) = kube.all(resource)
        key = {field: old["metadata"].get(field, "") for field in ("name", "namespace")}
        for watch in kube.watches:
            watch.silent = True
        kube.remove(resource, **key)
        kube.put(resource, {"metadata": key | {"uid": "recreated"}, "spec": old["spec"]})
        kube.break_watches(gone())
        run.advance(60)
        run.advance(30)
        assert status(kube, resource, key["name"])


@pytest.mark.parametrize(
    "resource", [MODEL_STORES, MODEL_STORE_BINDINGS, MODEL_PREFETCHES], ids=lambda r: r.kind
)
def test_a_status_recovers_from_a_stale_cache(resource: Resource) -> None:
    """The status is corrected if a change is undone while the object's own watch is down."""
    kube = cluster("node-a")
    add_report(kube, "node-a", model_entry())
    add_prefetch(kube, minReady=1)

    def counts() -> Json:
        (found,) = kube.all(resource)
        return dict(found["status"], conditions=None)

    with running(kube) as run:
        run.advance(60)
        before = counts()
        kube.failing[f"watch {resource.plural}"] = UnreachableError("down")
        kube.break_watches()
        run.advance(60)
        add_report(kube, "node-b", model_entry())
        run.settle()
        add_node(kube, "node-b")
        run.advance(60)
        assert counts() != before
        kube.remove(NODES, "node-b")
        run.settle()
        kube.remove(NODE_MODEL_STORES, "node-b")
        run.advance(60)
        kube.failing.clear()
        run.advance(60)
        run.advance(60)
        assert counts() == before
