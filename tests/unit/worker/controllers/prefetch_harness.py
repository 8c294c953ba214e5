"""Runs the controllers of stores, bindings, prefetches and pins on a small cluster."""

from typing import Any

from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
    PODS,
    Json,
    Resource,
)
from gpustack_delivery.worker.controllers.bindings import Bindings
from gpustack_delivery.worker.controllers.digest_index import DigestIndex
from gpustack_delivery.worker.controllers.prefetches import Prefetches
from gpustack_delivery.worker.controllers.shares import Shares
from gpustack_delivery.worker.controllers.stores import Stores
from gpustack_delivery.worker.node_health import NodeJudge
from tests.unit.decisions.builders import DIGEST, SIZE
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness, add_driver, add_node
from tests.writers.invariants import node_of

SPEC: Json = {
    "watermarks": {"highPercent": 80, "lowPercent": 70},
    "download": {"concurrency": 8},
    "hub": {"huggingFaceEndpoint": "https://huggingface.co"},
}


def running(kube: EmulatedKube) -> ControllerHarness:
    """Return a harness that runs the store, binding and prefetch controllers once it is entered."""
    run = ControllerHarness(kube)
    digest_index = DigestIndex(run.informers)
    nodes = NodeJudge(run.context)
    shares = Shares(run.context, digest_index, nodes)
    run.controllers += [
        nodes,
        Stores(run.context),
        shares,
        Bindings(run.context, digest_index, shares),
        Prefetches(run.context, digest_index, shares, nodes),
    ]
    return run


def cluster(*nodes: str, kube: EmulatedKube | None = None) -> EmulatedKube:
    """Return a cluster with GPU nodes, a store, a binding that allows pins, and an artifact."""
    kube = kube or EmulatedKube()
    add_driver(kube)
    for name in nodes:
        add_node(kube, name, pool="gpu")
        add_report(kube, name)
    add(kube, MODEL_STORES, "pool", {"nodeSelector": {}}, namespace="")
    binding = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": "1Gi"}, "allowPinned": True}
    add(kube, MODEL_STORE_BINDINGS, "binding", binding)
    add_artifact(kube)
    return kube


def add(
    kube: EmulatedKube,
    resource: Resource,
    name: str,
    spec: Json,
    *,
    namespace: str = "team-a",
    generation: int = 1,
) -> None:
    """Create or replace an object with this spec, keeping any status that it has."""
    stored = kube.find(resource, name, namespace) or {}
    metadata = {"name": name, "generation": generation}
    if namespace:
        metadata["namespace"] = namespace
    kube.put(resource, {"metadata": metadata, "spec": spec, "status": stored.get("status", {})})


def add_artifact(
    kube: EmulatedKube, name: str = "model", *, digest: str = DIGEST, size: int = SIZE
) -> None:
    """Store a resolved artifact."""
    resolved = {
        "manifestDigest": digest,
        "digestSource": "Hub",
        "sizeBytes": size,
        "resolvedTime": "2026-09-25T06:00:00Z",
    }
    status = {"conditions": [{"type": "Resolved", "status": "True"}], "resolved": resolved}
    source = {"huggingFace": {"repository": "org/model", "revision": "main"}}
    body = {
        "metadata": {"name": name, "namespace": "team-a"},
        "spec": {"source": source},
        "status": status,
    }
    kube.put(MODEL_ARTIFACTS, body)


def prefetch_spec(**overrides: Any) -> Json:
    """Return the spec of a prefetch of the artifact on every node."""
    return {
        "artifactRef": {"name": "model"},
        "bindingRef": {"name": "binding"},
        "placement": {"nodeSelector": {}},
        **overrides,
    }


def add_prefetch(kube: EmulatedKube, name: str = "warm", **overrides: Any) -> None:
    """Store a prefetch with `prefetch_spec`."""
    add(kube, MODEL_PREFETCHES, name, prefetch_spec(**overrides))


def add_report(kube: EmulatedKube, node: str, *models: Json, total: int = 100) -> None:
    """Write a NodeModelStore's status with these model entries, as its plugin would."""
    stored = kube.find(NODE_MODEL_STORES, node) or {}
    capacity = {"totalBytes": total, "storedBytes": 0, "usedPercent": 0}
    status = {"capacity": capacity, "models": list(models)}
    spec = stored.get("spec", SPEC | {"store": "pool"})
    kube.put(NODE_MODEL_STORES, {"metadata": {"name": node}, "spec": spec, "status": status})


def model_entry(state: str = "Ready", **more: Any) -> Json:
    """Return an entry of a NodeModelStore's `status.models` for the test artifact's digest."""
    return {"digest": DIGEST, "state": state, "sizeBytes": SIZE, **more}


def status(kube: EmulatedKube, resource: Resource, name: str) -> Json:
    """Return an object's status."""
    namespace = "" if resource is MODEL_STORES else "team-a"
    found = kube.stored(resource, name, namespace)
    result: Json = found.get("status") or {}
    return result


def reason(kube: EmulatedKube, resource: Resource, name: str, kind: str) -> str:
    """Return a condition's reason, "" while there is none."""
    conditions = status(kube, resource, name).get("conditions", [])
    return str(next((each["reason"] for each in conditions if each["type"] == kind), ""))


def pods(kube: EmulatedKube) -> list[str]:
    """Return the sorted target nodes of the warm-up Pods."""
    return sorted(node_of(pod) for pod in kube.all(PODS))


def pinned(kube: EmulatedKube, node: str) -> list[str]:
    """Return a node's pinned digests."""
    found = kube.stored(NODE_MODEL_STORES, node)
    result: list[str] = found["spec"].get("pinned", [])
    return result
