"""A large emulated cluster and the workload applied to it.

Nodes have API objects and configz but no kubelets. They form fifty pools with a ModelStore each.
Ten namespaces each have fifty artifacts and twenty pinned prefetches, which target one pool each.
Nodes report their prefetched models as ready, so no warm-up Pods run. The NodeModelStore status
webhook is removed, because there are no plugin Pods.
"""

import base64
from collections.abc import Callable, Iterator
from typing import Any, Final, Self

from conformance.embedded import CHART, WITH_AN_IMAGE
from emulator.chart import render
from emulator.cluster import Cluster
from emulator.hubs import HuggingFaceHub
from emulator.informer import Informer
from gpustack_delivery.decisions.settings import SECRET_NAME
from tests.performance.scale.process import NAMESPACE, RELEASE

Json = dict[str, Any]

API: Final = "worker.gpustack.ai/v1alpha1"
DRIVER: Final = "model.csi.gpustack.ai"
POOLS: Final = 50
NAMESPACES: Final = 10
ARTIFACTS: Final = 500
PREFETCHES: Final = 200
SIZE_BYTES: Final = 64
_HEARTBEAT_SECONDS: Final = 3600.0
"""The nodes' heartbeat interval, which is longer than a run so that no Lease is renewed.

The emulator cannot renew thousands of Leases in time, and would mark their nodes as not ready.
"""
_OMITTED_KINDS: Final = frozenset(
    ("DaemonSet", "Deployment", "Service", "APIService", "NetworkPolicy")
)
_STATUS_WEBHOOK: Final = "nodemodelstores-status.validate.worker.gpustack.ai"


class ScaledCluster:
    """A context manager for an emulated cluster of many fake nodes, with the workload's steps."""

    def __init__(self, nodes: int) -> None:
        self.nodes = nodes
        self.cluster = Cluster()
        self.specs: dict[str, Json] = {}
        self.resolved: dict[str, str] = {}

    def __enter__(self) -> Self:
        """Start the cluster, install the chart, add the nodes."""
        self.cluster.api.heartbeat_seconds = _HEARTBEAT_SECONDS
        self.cluster.start()
        self.hub: HuggingFaceHub = self.cluster.add_hub()
        for number in range(ARTIFACTS):
            weights = number.to_bytes(4, "big") * (SIZE_BYTES // 4)
            self.hub.add_repository(f"org/model-{number}", {"model.safetensors": weights})
        self.cluster.apply(_installed())
        client = self.cluster.client
        self._informers = (
            Informer(client, (API, "NodeModelStore"), self._on_store, name="bench:stores"),
            Informer(client, (API, "ModelArtifact"), self._on_artifact, name="bench:artifacts"),
        )
        for informer in self._informers:
            informer.start()
        for number in range(self.nodes):
            labels = {"pool": f"p{number % POOLS}"}
            self.cluster.fake_nodes.add(f"n{number}", labels=labels, drivers=[DRIVER])
        return self

    def __exit__(self, *_: object) -> None:
        for informer in self._informers:
            informer.stop()
        self.cluster.stop()

    def configure(self) -> None:
        """Create the ModelStores, bindings and artifacts."""
        create = self.cluster.client.create
        for pool in range(POOLS):
            selector = {"matchLabels": {"pool": f"p{pool}"}}
            create(_object("ModelStore", f"pool-{pool}", {"nodeSelector": selector}))
        for number in range(NAMESPACES):
            namespace = f"team-{number}"
            create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
            pools = range(number, POOLS, NAMESPACES)  # those of its prefetches
            stores = [{"name": f"pool-{pool}"} for pool in pools]
            binding = {"storeRefs": stores, "quota": {"bytes": "1Ti"}, "allowPinned": True}
            create(_object("ModelStoreBinding", "grant", binding, namespace))
        for number in range(ARTIFACTS):
            source = {"huggingFace": {"repository": f"org/model-{number}"}}
            name, namespace = _artifact(number)
            create(_object("ModelArtifact", name, {"source": source}, namespace))

    def configured(self) -> bool:
        """Return whether every node is assigned to a ModelStore and every artifact is resolved."""
        return len(self.resolved) == ARTIFACTS and self._all(lambda spec: "store" in spec)

    def report(self) -> None:
        """Write each node's status as its plugin would, with its prefetched models ready."""
        for number in range(self.nodes):
            self.report_node(f"n{number}", self._wanted(number % POOLS))

    def report_node(self, node: str, digests: list[str]) -> None:
        """Report digests as ready on one node."""
        models = [{"digest": d, "state": "Ready", "sizeBytes": SIZE_BYTES} for d in digests]
        capacity = {"totalBytes": 1 << 40, "storedBytes": 1 << 20, "usedPercent": 1}
        status = {"capacity": capacity, "models": models}
        patch = {"status": status}
        client = self.cluster.client
        client.patch(API, "NodeModelStore", node, patch, subresource="status")

    def touch(self, number: int) -> None:
        """Give a node a label that nothing selects, and report one more model in its status."""
        node, label = f"n{number}", {"metadata": {"labels": {"touched": "yes"}}}
        self.cluster.client.patch("v1", "Node", node, label)
        more = self.resolved[f"m{PREFETCHES + number % (ARTIFACTS - PREFETCHES)}"]
        self.report_node(node, [*self._wanted(number % POOLS), more])

    def warm(self) -> None:
        """Create the prefetches."""
        for number in range(PREFETCHES):
            name, namespace = _artifact(number)
            spec = {
                "artifactRef": {"name": name},
                "bindingRef": {"name": "grant"},
                "placement": {"nodeSelector": {"matchLabels": {"pool": f"p{number % POOLS}"}}},
                "retention": {"pinned": True},
            }
            self.cluster.client.create(_object("ModelPrefetch", name, spec, namespace))

    def warmed(self) -> bool:
        """Return whether each node's `spec.pinned` lists exactly the models prefetched to it."""
        wanted = {f"p{pool}": sorted(self._wanted(pool)) for pool in range(POOLS)}
        specs = dict(self.specs)
        return all(
            specs[f"n{number}"].get("pinned") == wanted[f"p{number % POOLS}"]
            for number in range(self.nodes)
        )

    def setting(self, value: int) -> tuple[Callable[[], object], Callable[[], bool]]:
        """Return a function that sets the download concurrency, and a check that nodes have it."""
        data = {"model-store-download-concurrency": base64.b64encode(b"%d" % value).decode()}
        secret = {"apiVersion": "v1", "kind": "Secret", "data": data}
        metadata = {"name": SECRET_NAME, "namespace": NAMESPACE}
        return (
            lambda: self.cluster.apply({**secret, "metadata": metadata}),
            lambda: self._all(lambda spec: spec["download"]["concurrency"] == value),
        )

    def _all(self, predicate: Callable[[Json], bool]) -> bool:
        specs = list(dict(self.specs).values())
        return len(specs) == self.nodes and all(map(predicate, specs))

    def _wanted(self, pool: int) -> list[str]:
        """Return the digests that a pool's prefetches name."""
        return [self.resolved[f"m{number}"] for number in range(pool, PREFETCHES, POOLS)]

    def _on_store(self, kind: str, store: Json) -> None:
        name = store["metadata"]["name"]
        if kind == "DELETED":
            self.specs.pop(name, None)
        else:
            self.specs[name] = store["spec"]

    def _on_artifact(self, _kind: str, artifact: Json) -> None:
        found = artifact.get("status", {}).get("resolved", {}).get("manifestDigest")
        if found:
            self.resolved[artifact["metadata"]["name"]] = found


def _artifact(number: int) -> tuple[str, str]:
    return f"m{number}", f"team-{number % NAMESPACES}"


def _object(kind: str, name: str, spec: Json, namespace: str = "") -> Json:
    metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec}


def _installed() -> Iterator[Json]:
    """Yield the chart objects that the worker needs."""
    yield {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
    for found in render(CHART, release=RELEASE, namespace=NAMESPACE, values=WITH_AN_IMAGE):
        if found["kind"] not in _OMITTED_KINDS:
            if "webhooks" in found:
                found["webhooks"] = [
                    hook for hook in found["webhooks"] if hook["name"] != _STATUS_WEBHOOK
                ]
            yield found
