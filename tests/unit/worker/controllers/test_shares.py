"""A prefetch stays within its binding, whatever changes after its admission."""

from collections.abc import Callable

import pytest

from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
    NODES,
)
from gpustack_delivery.decisions.node.reporting import NOTHING_MOUNTS
from tests.unit.decisions.builders import DIGEST, OTHER, SIZE
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.controllers.prefetch_harness import (
    add,
    add_artifact,
    add_prefetch,
    add_report,
    cluster,
    model_entry,
    pinned,
    pods,
    reason,
    running,
    status,
)
from tests.unit.worker.harness import add_node

PINNED = {"pinned": True}


def select(kube: EmulatedKube, **labels: str) -> None:
    add(kube, MODEL_STORES, "pool", {"nodeSelector": {"matchLabels": labels}}, namespace="")


def grant(kube: EmulatedKube, copies: int) -> None:
    spec = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": copies * SIZE}, "allowPinned": True}
    add(kube, MODEL_STORE_BINDINGS, "binding", spec)


def join(kube: EmulatedKube, node: str, pool: str = "gpu") -> None:
    add_node(kube, node, pool=pool)
    add_report(kube, node)


def relabel(kube: EmulatedKube, name: str, pool: str) -> None:
    node = kube.stored(NODES, name)
    node["metadata"]["labels"]["pool"] = pool
    kube.put(NODES, node)


def pinning(kube: EmulatedKube) -> list[str]:
    names = sorted(node["metadata"]["name"] for node in kube.all(NODES))
    return [name for name in names if pinned(kube, name)]


def full_binding() -> EmulatedKube:
    """Return a cluster whose pinned prefetch fills its binding with the nodes b and c."""
    kube = cluster("b", "c")
    select(kube, pool="gpu")
    grant(kube, 2)
    add_prefetch(kube, retention=PINNED)
    return kube


CHANGES: dict[str, tuple[Callable[[EmulatedKube], object], str, str]] = {
    "a node joins": (lambda kube: join(kube, "a"), "bc", "OverBudget"),
    "a node joins another pool": (lambda kube: join(kube, "a", "other"), "bc", "OutsideStores"),
    "a node leaves the pool": (lambda kube: relabel(kube, "b", "other"), "c", "OutsideStores"),
    "the store moves": (lambda kube: select(kube, pool="other"), "", "OutsideStores"),
    "the binding shrinks": (lambda kube: grant(kube, 1), "b", "OverBudget"),
    "the artifact is larger": (
        lambda kube: add_artifact(kube, digest=OTHER, size=SIZE + 1),
        "b",
        "OverBudget",
    ),
}


@pytest.mark.parametrize("name", CHANGES)
def test_what_does_not_fit_is_reported_and_neither_warmed_nor_pinned(name: str) -> None:
    change, kept, why = CHANGES[name]
    kube = full_binding()
    with running(kube) as run:
        run.advance(5)
        assert pods(kube) == pinning(kube) == ["b", "c"]
        change(kube)
        run.advance(5)
        assert pods(kube) == pinning(kube) == list(kept)
        assert reason(kube, MODEL_PREFETCHES, "warm", "Degraded") == why
        assert reason(kube, MODEL_STORE_BINDINGS, "binding", "Ready") == why
        run.advance(5)
    writes = kube.count("apply"), kube.count("create")
    with running(kube) as run:
        run.advance(60)
        assert (kube.count("apply"), kube.count("create")) == writes, "a new leader agrees"


@pytest.mark.parametrize(
    "gone",
    [
        (MODEL_STORES, "pool", ""),
        (MODEL_STORE_BINDINGS, "binding", "team-a"),
        (MODEL_ARTIFACTS, "model", "team-a"),
    ],
    ids=lambda gone: gone[0].kind,
)
def test_a_deletion_ends_running_warm_ups_and_pins(gone) -> None:
    kube = full_binding()
    with running(kube) as run:
        run.until(lambda: len(pods(kube)) == 2)
        kube.remove(*gone)
        run.advance(5)
        assert pods(kube) == pinning(kube) == []
        assert reason(kube, MODEL_PREFETCHES, "warm", "Degraded") != "NoFailures"


def test_a_waiting_prefetch_gets_the_room_that_another_frees() -> None:
    kube = full_binding()
    add_artifact(kube, "other", digest=OTHER)
    with running(kube) as run:
        add_prefetch(kube, "early", artifactRef={"name": "other"}, retention=PINNED)
        run.advance(5)
        assert pinned(kube, "b") == [DIGEST]
        assert status(kube, MODEL_PREFETCHES, "early").get("downloadingNodes", 0) == 0
        kube.remove(MODEL_PREFETCHES, "warm", "team-a")
        run.advance(5)
        assert pinned(kube, "b") == [OTHER]
        assert reason(kube, MODEL_PREFETCHES, "early", "Degraded") == "NoFailures"
        assert status(kube, MODEL_STORE_BINDINGS, "binding")["phase"] == "Ready"


def test_a_mistake_in_the_stores_selector_unpins_nothing() -> None:
    kube = full_binding()
    with running(kube) as run:
        invalid = {"matchExpressions": [{"key": "pool", "operator": "In"}]}
        add(kube, MODEL_STORES, "pool", {"nodeSelector": invalid}, namespace="")
        run.advance(5)
        assert pinning(kube) == ["b", "c"]


def test_a_revoked_artifact_keeps_its_pins() -> None:
    kube = full_binding()
    (artifact,) = kube.all(MODEL_ARTIFACTS)
    artifact["status"]["conditions"][0]["status"] = "False"
    kube.put(MODEL_ARTIFACTS, artifact)
    with running(kube) as run:
        run.advance(5)
        assert (pods(kube), pinning(kube)) == ([], ["b", "c"])


def fall_back(kube: EmulatedKube, withheld: str, why: str) -> None:
    """Make the artifact one that has only its expected digest, with this Withheld condition."""
    artifact = kube.stored(MODEL_ARTIFACTS, "model", "team-a")
    artifact["status"]["resolved"] |= {"digestSource": "Expected", "sizeBytes": 0}
    artifact["status"]["conditions"][1:] = [{"type": "Withheld", "status": withheld, "reason": why}]
    kube.put(MODEL_ARTIFACTS, artifact)


def test_an_expected_digest_is_prefetched_only_while_it_is_entitled() -> None:
    kube = full_binding()
    add_report(kube, "b", model_entry("Failed", reason="DigestMismatch"))
    fall_back(kube, "Unknown", "Pending")
    with running(kube) as run:
        for withheld, why, nodes in (
            ("Unknown", "Pending", []),
            ("Unknown", "Upgrading", []),
            ("True", "NotEntitled", []),
            ("False", "Granted", ["b", "c"]),
            ("True", "NotEntitled", []),
        ):
            fall_back(kube, withheld, why)
            run.advance(5)
            assert pods(kube) == pinning(kube) == nodes
            told = "b: DigestMismatch" in str(status(kube, MODEL_PREFETCHES, "warm"))
            assert told is bool(nodes)
        assert reason(kube, MODEL_PREFETCHES, "warm", "Degraded") == "NotEntitled"


def test_an_upgrade_keeps_the_pins_of_an_unjudged_artifact_and_adds_none() -> None:
    kube = full_binding()
    grant(kube, 3)
    with running(kube) as run:
        run.until(lambda: pinning(kube) == ["b", "c"])
    fall_back(kube, "Unknown", "Upgrading")
    add_report(kube, "b", model_entry())
    away = {"type": "Ready", "status": "False", "message": NOTHING_MOUNTS}
    kube.put(
        NODE_MODEL_STORES, kube.stored(NODE_MODEL_STORES, "c") | {"status": {"conditions": [away]}}
    )
    join(kube, "a")
    with running(kube) as run:
        add_prefetch(kube, "late", placement={"nodeSelector": {"matchLabels": {"pool": "none"}}})
        run.advance(5)
        assert pinning(kube) == ["b", "c"]
        assert reason(kube, MODEL_PREFETCHES, "late", "Degraded") == "NotEntitled"
        fall_back(kube, "False", "Upgrading")
        run.advance(5)
        assert pinning(kube) == ["a", "b", "c"]


def test_an_unjudged_artifact_does_not_learn_where_another_tenant_pins_its_model() -> None:
    """If no node had the model at the upgrade, the artifact stays unjudged until one has."""
    kube = full_binding()
    add_artifact(kube, "confirmed")
    fall_back(kube, "Unknown", "Upgrading")
    add_prefetch(kube, "other", artifactRef={"name": "confirmed"}, retention=PINNED)
    with running(kube) as run:
        run.until(lambda: pinning(kube) == ["b", "c"])
        add_report(kube, "b", model_entry("Downloading"))
        run.advance(5)
        assert pods(kube) == ["b", "c"]
        assert reason(kube, MODEL_PREFETCHES, "warm", "Degraded") == "NotEntitled"


def test_a_node_that_is_down_leaves_its_place_to_a_healthy_one() -> None:
    kube = full_binding()
    join(kube, "d")
    with running(kube) as run:
        run.until(lambda: pinning(kube) == ["b", "c"])
        down = {"conditions": [{"type": "Ready", "status": "Unknown"}]}
        kube.put(NODES, kube.stored(NODES, "b") | {"status": down})
        run.advance(5)
        assert pods(kube) == pinning(kube) == ["c", "d"]


def test_an_expected_digest_is_charged_with_the_size_that_nodes_report() -> None:
    kube = full_binding()
    fall_back(kube, "False", "Granted")
    with running(kube) as run:
        add_report(kube, "c", model_entry(sizeBytes=2 * SIZE))
        run.advance(5)
        assert (pods(kube), pinning(kube)) == (["c"], ["c"])
