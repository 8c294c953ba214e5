"""Runs the controllers of stores, bindings, prefetches and pins on a small cluster."""

from __future__ import annotations

from typing import Any

from gpustack_delivery.vocabulary.resources import (
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODE_MODEL_STORES,
    PODS,
    Json,
    Resource,
)
from gpustack_delivery.worker.bindings import Bindings
from gpustack_delivery.worker.digest_index import DigestIndex
from gpustack_delivery.worker.prefetches import Prefetches
from gpustack_delivery.worker.stores import Stores
from tests.unit.decisions.warm import DIGEST, SIZE
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.world import ControllerRun, add_driver, add_node

SPEC: Json = {
    "watermarks": {"highPercent": 80, "lowPercent": 70},
    "download": {"concurrency": 8},
    "hub": {"huggingFaceEndpoint": "https://huggingface.co"},
}


def running(kube: EmulatedKube) -> ControllerRun:
    """Return the controllers on a cluster."""
    run = ControllerRun(kube)
    digest_index = DigestIndex(run.informers)
    run.controllers += [
        Stores(kube, run.clock, run, run.informers),
        Bindings(kube, run.clock, run, run.informers, digest_index),
        Prefetches(
            kube=kube,
            clock=run.clock,
            observer=run,
            informers=run.informers,
            digest_index=digest_index,
            settings=run.settings,
            events=run.events,
        ),
    ]
    return run


def cluster(*nodes: str, kube: EmulatedKube | None = None) -> EmulatedKube:
    """Return a cluster of GPU nodes with the plugin, a store, a grant that may pin, an artifact."""
    kube = kube or EmulatedKube()
    add_driver(kube)
    for name in nodes:
        add_node(kube, name, pool="gpu")
        add_report(kube, name)
    add(kube, MODEL_STORES, "pool", {"nodeSelector": {}}, namespace="")
    grant = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": "1Gi"}, "allowPinned": True}
    add(kube, MODEL_STORE_BINDINGS, "grant", grant)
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
    """Put an object as its author would, its status kept."""
    stored = kube.find(resource, name, namespace) or {}
    metadata = {"name": name, "generation": generation}
    if namespace:
        metadata["namespace"] = namespace
    kube.put(resource, {"metadata": metadata, "spec": spec, "status": stored.get("status", {})})


def add_artifact(kube: EmulatedKube, name: str = "model", *, digest: str = DIGEST) -> None:
    """Put an artifact; one without a digest has not resolved."""
    status: Json = {"conditions": [{"type": "Resolved", "status": "True" if digest else "False"}]}
    if digest:
        status["resolved"] = {
            "manifestDigest": digest,
            "digestSource": "Hub",
            "sizeBytes": SIZE,
            "resolvedTime": "2026-09-25T06:00:00Z",
        }
    source = {"huggingFace": {"repository": "org/model", "revision": "main"}}
    body = {
        "metadata": {"name": name, "namespace": "team-a"},
        "spec": {"source": source},
        "status": status,
    }
    kube.put(MODEL_ARTIFACTS, body)


def add_prefetch(
    kube: EmulatedKube, name: str = "warm", *, generation: int = 1, **spec: Any
) -> None:
    """Put a prefetch of every node."""
    body = {
        "artifactRef": {"name": "model"},
        "bindingRef": {"name": "grant"},
        "placement": {"nodeSelector": {}},
        **spec,
    }
    add(kube, MODEL_PREFETCHES, name, body, generation=generation)


def add_report(kube: EmulatedKube, node: str, *models: Json, total: int = 100) -> None:
    """Put a node's object with what its plugin reports; what is pinned stays."""
    stored = kube.find(NODE_MODEL_STORES, node) or {}
    capacity = {"totalBytes": total, "storedBytes": 0, "usedPercent": 0}
    status = {"capacity": capacity, "models": list(models)}
    spec = stored.get("spec", SPEC | {"store": "pool"})
    kube.put(NODE_MODEL_STORES, {"metadata": {"name": node}, "spec": spec, "status": status})


def held(state: str = "Ready", **more: Any) -> Json:
    """Return an entry of the digest."""
    return {"digest": DIGEST, "state": state, "sizeBytes": SIZE, **more}


def status(kube: EmulatedKube, resource: Resource, name: str) -> Json:
    """Return an object's status."""
    namespace = "" if resource is MODEL_STORES else "team-a"
    found = kube.find(resource, name, namespace)
    assert found is not None
    result: Json = found.get("status") or {}
    return result


def reason(kube: EmulatedKube, resource: Resource, name: str, kind: str) -> str:
    """Return a condition's reason, "" while there is none."""
    conditions = status(kube, resource, name).get("conditions", [])
    return str(next((each["reason"] for each in conditions if each["type"] == kind), ""))


def pods(kube: EmulatedKube) -> list[str]:
    """Return the nodes that Pods are for, in order."""
    return sorted(node_of(pod) for pod in kube.all(PODS))


def node_of(pod: Json) -> str:
    """Return the node that a warm-up Pod is for."""
    required = pod["spec"]["affinity"]["nodeAffinity"]
    (term,) = required["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    return str(term["matchFields"][0]["values"][0])


def pinned(kube: EmulatedKube, node: str) -> list[str]:
    """Return what a node keeps."""
    found = kube.find(NODE_MODEL_STORES, node)
    assert found is not None
    result: list[str] = found["spec"].get("pinned", [])
    return result
