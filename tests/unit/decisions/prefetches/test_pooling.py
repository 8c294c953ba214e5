"""A ModelStore's status: node count, capacity, overrides and overlap."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.conditions import Condition, find
from gpustack_delivery.api_types.node_store import DownloadLimits, NodeModelStore
from gpustack_delivery.api_types.stores import ModelStore, PoolCapacity, StoreStatus
from gpustack_delivery.decisions.prefetches.pooling import PoolNode, describe

NOW = 1_000_000.0
GPU = {"pool": "gpu"}


def store(name: str, labels: dict[str, str] | None = None, **spec: Any) -> ModelStore:
    """Return a ModelStore that selects the nodes with these labels."""
    selector = {"matchLabels": labels or {}}
    body = {"metadata": {"name": name}, "spec": {"nodeSelector": selector, **spec}}
    return ModelStore.from_wire(body)


def node(
    winner: str = "", *, labels: dict[str, str] | None = None, total: int = 0, concurrency: int = 8
) -> PoolNode:
    """Return a node whose NodeModelStore is configured by the ModelStore named `winner`."""
    spec = {
        "watermarks": {"highPercent": 80, "lowPercent": 70},
        "download": {"concurrency": concurrency},
        "hub": {"huggingFaceEndpoint": "https://huggingface.co"},
        "store": winner,
    }
    if total:
        status = {"capacity": {"totalBytes": total, "storedBytes": total // 2}}
    else:
        status = {}
    found = NodeModelStore.from_wire({"metadata": {"name": "n"}, "spec": spec, "status": status})
    return PoolNode(labels or GPU, has_plugin=True, store=found)


def reasons(status: StoreStatus) -> dict[str, tuple[str, str]]:
    """Return status and reason of each condition."""
    return {each.type: (each.status, each.reason) for each in status.conditions}


def message(status: StoreStatus, kind: str) -> str:
    """Return a condition's message."""
    found = find(status.conditions, kind)
    assert found is not None
    return found.message


def test_only_matching_nodes_count_and_only_reporting_ones_add_capacity() -> None:
    nodes = {"a": node("p", total=10), "b": node("p"), "c": PoolNode({}, has_plugin=True)}
    status = describe(store("p", GPU), [store("q", {"pool": "cpu"})], nodes, NOW)
    assert status.nodes == 2
    assert status.capacity == PoolCapacity(total_bytes=10, stored_bytes=5)
    assert reasons(status) == {
        "Ready": ("True", "Applied"),
        "SelectorOverlap": ("False", "Exclusive"),
    }


def test_a_pool_without_nodes_is_ready_and_has_no_capacity() -> None:
    status = describe(store("p", GPU), [], {"c": PoolNode({}, has_plugin=True)}, NOW)
    assert status.nodes == 0
    assert status.capacity is None
    assert reasons(status)["Ready"] == ("True", "NoNodes")


def test_overrides_are_applied_when_every_node_follows_them() -> None:
    """A ModelStore is Ready only when each of its nodes that runs a plugin has its values.

    Nodes with another store, outdated values or no NodeModelStore yet are pending.
    """
    pool = store(
        "p", GPU, download={"concurrency": 3}, watermarks={"highPercent": 80, "lowPercent": 70}
    )
    waiting = {
        "a": node("p", concurrency=3),
        "b": node("p"),
        "c": node("", concurrency=3),
        "d": PoolNode(GPU, has_plugin=True),
        "e": PoolNode(GPU, has_plugin=False),
    }
    status = describe(pool, [], waiting, NOW)
    assert reasons(status)["Ready"] == ("False", "Applying")
    assert "3 of 5 nodes do not have the overrides yet: b, c, d" in message(status, "Ready")
    del waiting["b"], waiting["c"], waiting["d"]
    assert reasons(describe(pool, [], waiting, NOW))["Ready"] == ("True", "Applied")


def test_both_stores_report_an_overlap_and_the_first_name_wins() -> None:
    """The alphabetically first store stays Applied. A message names at most three other stores."""
    nodes = {"a": node("a"), "b": node("b", labels={"x": "y"})}
    first = store("a", GPU)
    second = store("b")
    winner = describe(first, [second], nodes, NOW)
    loser = describe(second, [first], nodes, NOW)
    assert reasons(winner) == {
        "Ready": ("True", "Applied"),
        "SelectorOverlap": ("True", "SharedNodes"),
    }
    assert reasons(loser) == {
        "Ready": ("False", "Overridden"),
        "SelectorOverlap": ("True", "SharedNodes"),
    }
    crowd = [store(f"s{number}") for number in range(5)]
    assert "s0, s1, s2 and 2 more" in message(describe(first, crowd, nodes, NOW), "SelectorOverlap")


def test_an_invalid_selector_is_reported() -> None:
    body = {
        "metadata": {"name": "p"},
        "spec": {"nodeSelector": {"matchExpressions": [{"key": "a", "operator": "Near"}]}},
    }
    status = describe(ModelStore.from_wire(body), [store("q")], {"a": node("q")}, NOW)
    assert status.nodes == 0
    assert reasons(status)["Ready"] == ("False", "SelectorInvalid")


def test_transition_times_stay_while_nothing_changes() -> None:
    """Reconciling an unchanged pool gives the same status."""
    pool = store("p", GPU)
    status = describe(pool, [], {"a": node("p")}, NOW)
    again = describe(replace(pool, status=status), [], {"a": node("p")}, NOW + 60)
    assert again == status
    assert isinstance(again.conditions[0], Condition)


def test_an_implausible_bandwidth_is_reported() -> None:
    """A limit of 100 bytes per second is applied, and noted in the status."""
    pool = store("p", GPU, download={"bytesPerSecond": 100, "concurrency": 8})
    found = node("p")
    assert found.store is not None
    spec = replace(found.store.spec, download=DownloadLimits(8, 100))
    nodes = {"a": replace(found, store=replace(found.store, spec=spec))}
    status = describe(pool, [], nodes, NOW)
    assert reasons(status)["Ready"] == ("True", "Applied")
    assert "downloads 100 bytes per second" in message(status, "Ready")
