"""The index of stores and nodes, compared with brute-force matching."""

import random

import pytest

from gpustack_delivery.api_types.resources import MODEL_STORES, NODES, Json
from gpustack_delivery.worker.controllers.pools import Pools
from gpustack_delivery.worker.informers import Informers
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock

NAMES = ("a", "b", "c")
SELECTORS: tuple[Json, ...] = ({}, {"matchLabels": {"pool": "x"}}, {"matchLabels": {"pool": "y"}})


def expected(kube: EmulatedKube) -> set[tuple[str, str]]:
    """Return the (ModelStore, Node) name pairs whose selector and labels match, by brute force."""
    return {
        (store["metadata"]["name"], node["metadata"]["name"])
        for store in kube.all(MODEL_STORES)
        for node in kube.all(NODES)
        if "deletionTimestamp" not in node["metadata"]
        and store["spec"]["nodeSelector"].get("matchLabels", {}).items()
        <= node["metadata"]["labels"].items()
    }


def change(kube: EmulatedKube, rng: random.Random) -> None:
    """Add, change or remove a node or a store."""
    resource = rng.choice([NODES, MODEL_STORES])
    name = rng.choice(NAMES)
    if kube.find(resource, name) and rng.random() < 0.3:
        kube.remove(resource, name)
    elif resource is NODES:
        metadata: Json = {"name": name, "labels": {"pool": rng.choice("xyz")}}
        if rng.random() < 0.2:
            metadata["deletionTimestamp"] = "2026-09-25T06:00:00Z"
        kube.put(NODES, {"metadata": metadata})
    else:
        spec = {"nodeSelector": rng.choice(SELECTORS)}
        kube.put(MODEL_STORES, {"metadata": {"name": name}, "spec": spec})


@pytest.mark.parametrize("seed", range(4))
def test_the_index_follows_every_change(seed: int) -> None:
    """Each store's nodes and each node's stores are correct after every random change."""
    rng = random.Random(seed)  # noqa: S311 - test data
    kube = EmulatedKube()
    for _ in range(6):
        change(kube, rng)
    informers = Informers(kube, SteppedClock())
    pools = Pools(informers)

    def as_expected() -> bool:
        stores = {(store, node) for store in NAMES for node in pools.nodes_of(store)}
        nodes = {(store, node) for node in NAMES for store in pools.stores_of(node)}
        return stores == nodes == expected(kube)

    informers.nodes.start()
    informers.stores.start()
    try:
        for _ in range(60):
            eventually(as_expected, "the index")
            change(kube, rng)
    finally:
        informers.nodes.stop()
        informers.stores.stop()
