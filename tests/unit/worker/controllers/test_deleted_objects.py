"""Writes to deleted or recreated objects are neither failures nor logged."""

import logging
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from gpustack_delivery.api_types.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.resources import (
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
from gpustack_delivery.errors import ConflictError, KubeError, NotFoundError
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.controllers import artifact_harness, node_store_harness, prefetch_harness

REFUSALS = [NotFoundError("not there", code=404), ConflictError("another object by now", code=409)]


def pool() -> EmulatedKube:
    """Return a cluster with one node, a store and a binding."""
    return prefetch_harness.cluster("node-a")


def run_prefetch(kube: EmulatedKube) -> None:
    """Run a pinned prefetch until its Pod has finished."""
    with prefetch_harness.running(kube) as run:
        prefetch_harness.add_prefetch(kube, retention={"pinned": True})
        run.settle()
        for pod in kube.all(PODS):
            kube.put(PODS, pod | {"status": {"phase": "Succeeded"}})
        run.advance(60)
        run.advance(2)


def run_artifact(kube: EmulatedKube) -> None:
    """Resolve an artifact that a deployment references, then delete both."""
    kube.put(MODEL_DEPLOYMENTS, artifact_harness.DEPLOYMENT)
    with artifact_harness.ArtifactHarness(kube) as run:
        run.create()
        if kube.find(MODEL_ARTIFACTS, "model", "team"):
            kube.delete(MODEL_ARTIFACTS, "model", "team")
        run.settle()
        kube.delete(MODEL_DEPLOYMENTS, "chat", "team")
        run.advance(2)


def run_node_store(kube: EmulatedKube) -> None:
    """Create a NodeModelStore, then remove the CSIDriver."""
    with node_store_harness.running(kube) as run:
        kube.remove(CSI_DRIVERS, DRIVER_NAME)
        run.settle()
        run.advance(2)


@dataclass(frozen=True)
class Write:
    """Selects one API write of a scenario: that of `verb` on `resource` after `earlier` others."""

    make_cluster: Callable[[], EmulatedKube]
    scenario: Callable[[EmulatedKube], None]
    verb: str
    resource: Resource
    earlier: int = 0


WRITES = {
    "a store's status": Write(pool, run_prefetch, "apply", MODEL_STORES),
    "a binding's status": Write(pool, run_prefetch, "apply", MODEL_STORE_BINDINGS),
    "a prefetch's status": Write(pool, run_prefetch, "apply", MODEL_PREFETCHES),
    "a node's pins": Write(pool, run_prefetch, "apply", NODE_MODEL_STORES),
    "deleting a Pod": Write(pool, run_prefetch, "delete", PODS),
    "adding the finalizer": Write(EmulatedKube, run_artifact, "patch", MODEL_ARTIFACTS),
    "an artifact's status": Write(EmulatedKube, run_artifact, "update", MODEL_ARTIFACTS),
    "removing the finalizer": Write(
        EmulatedKube, run_artifact, "patch", MODEL_ARTIFACTS, earlier=1
    ),
    "deleting a NodeModelStore": Write(
        node_store_harness.cluster, run_node_store, "delete", NODE_MODEL_STORES
    ),
}


@pytest.mark.parametrize("refusal", REFUSALS, ids=["deleted", "recreated"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())
def test_a_write_to_a_deleted_object_is_no_failure(
    write: Write,
    refusal: KubeError,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The object is removed just before the write, and no warning is logged."""
    kube = write.make_cluster()
    writes: list[str] = []
    original = kube._called

    def called(verb: str, resource: Resource, more: str = "") -> Json:
        kind = original(verb, resource, more)
        if (verb, resource) == (write.verb, write.resource):
            writes.append(more)
            if len(writes) == write.earlier + 1:
                for found in kube.all(resource):
                    name = found["metadata"]["name"]
                    if name == more.removeprefix("/"):
                        kube.remove(resource, name, found["metadata"].get("namespace", ""))
                eventually(lambda: kube.watchers_idle, "the informers see the deletion")
                raise refusal
        return kind

    monkeypatch.setattr(kube, "_called", called)
    write.scenario(kube)
    assert len(writes) > write.earlier, "the write did not come"
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING] == []
