"""Writes to deleted or recreated objects are neither failures nor logged."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from gpustack_delivery.errors import ApiFault, Conflict, NotFound
from gpustack_delivery.vocabulary.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.vocabulary.resources import (
    CSI_DRIVERS,
    DRIVER_NAME,
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
    PODS,
    Json,
    Resource,
)
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker import artifact_harness, node_store_harness, prefetch_harness

REFUSALS = [NotFound("not there", code=404), Conflict("another object by now", code=409)]


def pool() -> EmulatedKube:
    """Return a cluster with one node of a granted pool."""
    return prefetch_harness.cluster("node-a")


def warmed(kube: EmulatedKube) -> None:
    """Warm a node, pinned, to the end of its Pod."""
    with prefetch_harness.running(kube) as run:
        prefetch_harness.add_prefetch(kube, retention={"pinned": True})
        run.settle()
        for pod in kube.all(PODS):
            kube.put(PODS, pod | {"status": {"phase": "Succeeded"}})
        run.advance(60)
        run.advance(2)


def resolved(kube: EmulatedKube) -> None:
    """Resolve an artifact that a deployment names, until neither is there."""
    kube.put(MODEL_DEPLOYMENTS, artifact_harness.DEPLOYMENT)
    with artifact_harness.ArtifactHarness(kube) as run:
        run.create()
        kube.delete(MODEL_DEPLOYMENTS, "chat", "team")
        if kube.find(MODEL_ARTIFACTS, "model", "team"):
            kube.delete(MODEL_ARTIFACTS, "model", "team")
        run.settle()
        run.advance(2)


def configured(kube: EmulatedKube) -> None:
    """Give a node its object, and remove the driver."""
    with node_store_harness.running(kube) as run:
        kube.remove(CSI_DRIVERS, DRIVER_NAME)
        run.settle()
        run.advance(2)


@dataclass(frozen=True)
class Write:
    """One write of a scene: its verb and kind, and how many like it come before."""

    world: Callable[[], EmulatedKube]
    scene: Callable[[EmulatedKube], None]
    verb: str
    resource: Resource
    earlier: int = 0


WRITES = {
    "a pool's status": Write(pool, warmed, "apply", MODEL_STORES),
    "a grant's status": Write(pool, warmed, "apply", MODEL_STORE_BINDINGS),
    "a prefetch's status": Write(pool, warmed, "apply", MODEL_PREFETCHES),
    "a node's pins": Write(pool, warmed, "apply", NODE_MODEL_STORES),
    "the end of a Pod": Write(pool, warmed, "delete", PODS),
    "the coming finalizer": Write(EmulatedKube, resolved, "patch", MODEL_ARTIFACTS),
    "an artifact's status": Write(EmulatedKube, resolved, "update", MODEL_ARTIFACTS),
    "the going finalizer": Write(EmulatedKube, resolved, "patch", MODEL_ARTIFACTS, earlier=1),
    "the end of a node's object": Write(
        node_store_harness.cluster, configured, "delete", NODE_MODEL_STORES
    ),
}


@pytest.mark.parametrize("refusal", REFUSALS, ids=["gone", "another"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())
def test_a_write_that_comes_too_late_is_no_failure(
    write: Write,
    refusal: ApiFault,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The object is removed at the moment of the write: the work goes on, and the log is silent."""
    kube = write.world()
    met: list[str] = []
    original = kube._called

    def called(verb: str, resource: Resource, more: str = "") -> Json:
        kind = original(verb, resource, more)
        if (verb, resource) == (write.verb, write.resource):
            met.append(more)
            if len(met) == write.earlier + 1:
                for found in kube.all(resource):
                    if (name := found["metadata"]["name"]) == more.removeprefix("/"):
                        kube.remove(resource, name, found["metadata"].get("namespace", ""))
                eventually(lambda: kube.heard, "that every informer knows")
                raise refusal
        return kind

    monkeypatch.setattr(kube, "_called", called)
    write.scene(kube)
    assert len(met) > write.earlier, "the write did not come"
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING] == []
