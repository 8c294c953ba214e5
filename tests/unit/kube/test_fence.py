"""`FencedKube` lets every worker replica read, but only the leader write."""

from collections.abc import Callable

import pytest

from gpustack_delivery.api_types.resources import NODES
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.kube.fence import FencedKube
from gpustack_delivery.ports import ListSelection
from tests.unit.emulated_kube import EmulatedKube

BODY = {"metadata": {"name": "a"}}
LABELLED = {"metadata": {"name": "a", "labels": {"team": "a"}}}

CORDONED = {"spec": {"unschedulable": True}}
WRITES: dict[str, Callable[[FencedKube], object]] = {
    "create": lambda kube: kube.create(NODES, {"metadata": {"name": "b"}}),
    "update": lambda kube: kube.update(NODES, kube.get(NODES, "a") | CORDONED),
    "apply": lambda kube: kube.apply(NODES, LABELLED, field_manager="m"),
    "merge_patch": lambda kube: kube.merge_patch(NODES, "a", CORDONED),
    "delete": lambda kube: kube.delete(NODES, "a", uid="uid-a"),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_only_the_leader_writes(write: Callable[[FencedKube], object]) -> None:
    kube = EmulatedKube()
    kube.put(NODES, BODY)
    before = kube.all(NODES)
    with pytest.raises(UnreachableError, match="no longer leads"):
        write(FencedKube(kube, lambda: False))
    assert kube.all(NODES) == before
    write(FencedKube(kube, lambda: True))
    assert kube.all(NODES) != before


def test_reads_are_not_fenced() -> None:
    kube = EmulatedKube()
    kube.put(NODES, BODY)
    kube.raw["/version"] = {"major": "1"}
    fenced = FencedKube(kube, lambda: False)
    assert fenced.get(NODES, "a")["metadata"]["name"] == "a"
    assert len(fenced.list_page(ListSelection(NODES), "").items) == 1
    assert fenced.get_raw("/version", timeout_seconds=1) == b'{"major": "1"}'
    fenced.watch(ListSelection(NODES), "1").close()
