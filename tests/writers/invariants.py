"""The invariants of a converged cluster, computed only from its objects."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from emulator.client import Client

Json = dict[str, Any]

API: Final = "worker.gpustack.ai/v1alpha1"
DRIVER: Final = "model.csi.gpustack.ai"
TEAM: Final = "team-a"


class ClusterSnapshot:
    """The objects that the worker reads and writes, listed while the cluster is idle."""

    def __init__(self, client: Client) -> None:
        self.nodes = _by_name(client.list("v1", "Node"))
        self.stores = _by_name(client.list(API, "NodeModelStore"))
        self.prefetches = _by_name(client.list(API, "ModelPrefetch", namespace=TEAM))
        self.bindings = _by_name(client.list(API, "ModelStoreBinding", namespace=TEAM))
        self._artifacts = _by_name(client.list(API, "ModelArtifact", namespace=TEAM))
        self.pods = client.list("v1", "Pod", namespace=TEAM)
        self.registered = {
            item["metadata"]["name"]
            for item in client.list("storage.k8s.io/v1", "CSINode")
            if any(driver["name"] == DRIVER for driver in item["spec"].get("drivers") or ())
        }
        self.installed = DRIVER in _by_name(client.list("storage.k8s.io/v1", "CSIDriver"))

    def resolved(self, prefetch: Json) -> Json:
        """Return `status.resolved` of a prefetch's artifact, or an empty dict."""
        artifact = self._artifacts.get(prefetch["spec"]["artifactRef"]["name"], {})
        found: Json = artifact.get("status", {}).get("resolved", {})
        return found

    def targets(self, prefetch: Json) -> set[str]:
        """Return the nodes that a prefetch selects."""
        wanted = prefetch["spec"]["placement"]["nodeSelector"].get("matchLabels", {})
        return {
            name
            for name, node in self.nodes.items()
            if wanted.items() <= node["metadata"].get("labels", {}).items()
        }


def violations(snapshot: ClusterSnapshot, concurrency: int) -> list[str]:
    """Return a message for each violated invariant."""
    found = [
        *_stores(snapshot, concurrency),
        *_pins(snapshot),
        *_budget(snapshot),
        *_pods(snapshot),
    ]
    return sorted(found)


def _stores(snapshot: ClusterSnapshot, concurrency: int) -> Iterator[str]:
    """Yield a problem for each NodeModelStore that is missing, extra, misowned or stale."""
    for name, store in snapshot.stores.items():
        owners = [owner["uid"] for owner in store["metadata"].get("ownerReferences", ())]
        if not snapshot.installed:
            yield f"the NodeModelStore of {name} exists without a CSIDriver"
        elif name not in snapshot.nodes:
            yield f"the NodeModelStore of {name} exists without its Node"
        elif owners != [snapshot.nodes[name]["metadata"]["uid"]]:
            yield f"the NodeModelStore of {name} is owned by {owners}"
        elif store["spec"]["download"]["concurrency"] != concurrency:
            yield f"the NodeModelStore of {name} has a stale Setting"
    if snapshot.installed:
        for name in snapshot.registered & snapshot.nodes.keys() - snapshot.stores.keys():
            yield f"{name} runs the plugin and has no object"


def _pins(snapshot: ClusterSnapshot) -> Iterator[str]:
    """Yield a problem for each node whose pins differ from those that its prefetches ask for."""
    for name, store in snapshot.stores.items():
        wanted = {
            snapshot.resolved(prefetch).get("manifestDigest", "")
            for prefetch in snapshot.prefetches.values()
            if prefetch["spec"].get("retention", {}).get("pinned")
            and snapshot.bindings
            and name in snapshot.targets(prefetch)
        }
        pinned = store["spec"].get("pinned", [])
        if pinned != sorted(wanted - {""}):
            yield f"{name} pins {pinned} and not {sorted(wanted)}"


def _budget(snapshot: ClusterSnapshot) -> Iterator[str]:
    """Yield a problem for each binding whose `usedBytes` is not the sum of the nodes' copies."""
    resolved = [snapshot.resolved(prefetch) for prefetch in snapshot.prefetches.values()]
    sizes = {each.get("manifestDigest", ""): each.get("sizeBytes", 0) for each in resolved}
    node_counts = Counter(
        model["digest"]
        for store in snapshot.stores.values()
        for model in store.get("status", {}).get("models", ())
    )
    if "" in sizes:
        used = None
    else:
        used = str(sum(size * node_counts[d] for d, size in sizes.items()))
    for name, binding in snapshot.bindings.items():
        counted = binding.get("status", {}).get("usedBytes")
        if counted != used:
            yield f"{name} counts {counted} and not {used}"


def _pods(snapshot: ClusterSnapshot) -> Iterator[str]:
    """Yield a problem for each warm-up Pod that is orphaned, duplicated or unlike its prefetch."""
    by_uid = {prefetch["metadata"]["uid"]: prefetch for prefetch in snapshot.prefetches.values()}
    live: Counter[tuple[str, str]] = Counter()
    for pod in snapshot.pods:
        name = pod["metadata"]["name"]
        node = node_of(pod)
        owner = by_uid.get(pod["metadata"]["ownerReferences"][0]["uid"])
        (csi,) = (volume["csi"] for volume in pod["spec"]["volumes"] if "csi" in volume)
        digest = csi["volumeAttributes"]["manifestDigest"]
        if owner is None:
            yield f"the Pod {name} is an orphan"
        elif node not in snapshot.targets(owner):
            yield f"the Pod {name} is for {node}, which is not a target"
        elif digest != snapshot.resolved(owner).get("manifestDigest"):
            yield f"the Pod {name} warms another digest"
        elif pod["status"].get("phase") not in {"Succeeded", "Failed"}:
            live[owner["metadata"]["name"], node] += 1
    for (prefetch, node), count in live.items():
        if count > 1:
            yield f"{count} Pods of {prefetch} are active on {node}"


def node_of(pod: Json) -> str:
    """Return the node that a warm-up Pod's affinity requires."""
    required = pod["spec"]["affinity"]["nodeAffinity"]
    (term,) = required["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    return str(term["matchFields"][0]["values"][0])


def _by_name(items: list[Json]) -> dict[str, Json]:
    return {
        item["metadata"]["name"]: item
        for item in items
        if "deletionTimestamp" not in item["metadata"]
    }
