"""The node lifecycle controller, taint eviction and Pod garbage collection.

A ready node loses its initial not-ready taint. A node whose Lease has not been renewed for forty
seconds, four heartbeats, becomes Unknown, gets the unreachable taints, and its Pods stop being
ready; NoExecute taints evict Pods when their toleration runs out, by marking them for deletion.
When no node is left that is ready, nobody is evicted. Pods of a node that does not exist are
deleted for good after forty seconds. When kubelet is back, the taints go.
"""

from collections.abc import Callable
from typing import Any

from emulator import predicates
from emulator.client import Client
from emulator.contracts import Clock, DeleteOptions, Json, condition_of, new_condition
from emulator.errors import ApiError
from emulator.events import Recorder
from emulator.informer import Informer, InformerController
from emulator.timestamps import seconds_of, time

_GRACE_HEARTBEATS = 4
_MISSING_SECONDS = 40.0
_NOT_READY = "node.kubernetes.io/not-ready"
_UNREACHABLE = "node.kubernetes.io/unreachable"
_MANAGED_TAINTS = {_NOT_READY, _UNREACHABLE}


class NodeLifecycle(InformerController):
    """Taints nodes that stop reporting, evicts their Pods, and deletes Pods of missing nodes."""

    def __init__(self, client: Client, clock: Clock) -> None:
        leases = ("coordination.k8s.io/v1", "Lease")
        namespace = "kube-node-lease"
        super().__init__(
            clock,
            "node-lifecycle",
            Informer(client, ("v1", "Node"), self._on_node, name="lifecycle:nodes"),
            Informer(client, ("v1", "Pod"), self._on_pod, name="lifecycle:pods"),
            Informer(client, leases, self._on_lease, name="lifecycle:leases", namespace=namespace),
        )
        self._client = client
        self._node_events = Recorder(client, clock, "node-controller")
        self._taint_events = Recorder(client, clock, "taint-eviction-controller")
        self._nodes: dict[str, Json] = {}
        self._pods: dict[str, Json] = {}
        # When each node's Lease was last seen to change.
        self._last_heartbeat: dict[str, float] = {}
        self._leased: set[str] = set()  # the Lease is the last thing that a new kubelet makes
        self._evicted: set[str] = set()  # uids of evicted Pods that still exist
        self._missing: dict[str, float] = {}  # since when a Pod's node has not existed

    def _on_node(self, kind: str, node: Json) -> None:
        name = node["metadata"]["name"]
        with self._condition:
            if kind == "DELETED":
                self._nodes.pop(name, None)
                self._last_heartbeat.pop(name, None)
                self._leased.discard(name)
            else:
                # A status update counts as a heartbeat, like a Lease renewal.
                if name not in self._nodes or _reported(node) != _reported(self._nodes[name]):
                    self._last_heartbeat[name] = self._clock.monotonic()
                self._nodes[name] = node
            self._wake()

    def _on_lease(self, kind: str, lease: Json) -> None:
        if kind == "DELETED":
            return
        with self._condition:
            name = lease["metadata"]["name"]
            changed = name not in self._leased or self._is_expired(name)
            self._leased.add(name)
            self._last_heartbeat[name] = self._clock.monotonic()
            if changed:  # a timely renewal needs no reconcile
                self._wake()

    def _on_pod(self, kind: str, pod: Json) -> None:
        with self._condition:
            if kind == "DELETED":
                self._pods.pop(pod["metadata"]["uid"], None)
                self._evicted.discard(pod["metadata"]["uid"])
            else:
                self._pods[pod["metadata"]["uid"]] = pod
            self._wake()

    @property
    def _grace_seconds(self) -> float:
        return _GRACE_HEARTBEATS * self._client.api.heartbeat_seconds

    def _is_expired(self, name: str) -> bool:
        last = self._last_heartbeat.get(name)
        return last is not None and self._clock.monotonic() - last >= self._grace_seconds

    def _reconcile(self) -> float | None:
        with self._condition:
            nodes = dict(self._nodes)
            pods = list(self._pods.values())
        times = [self._reconcile_node(node, pods, nodes) for node in nodes.values()]
        times += [self._collect(pod, nodes) for pod in pods]
        return min((t for t in times if t is not None), default=None)

    def _reconcile_node(self, node: Json, pods: list[Json], nodes: dict[str, Json]) -> float | None:
        """Reconcile a node's taints and Pods; return when to check again."""
        name = node["metadata"]["name"]
        node_pods = [
            p for p in pods if p["spec"].get("nodeName") == name and not predicates.finished(p)
        ]
        with self._condition:
            expired = self._is_expired(name)
            registered = name in self._leased
            expires_at = self._last_heartbeat.get(name, 0.0) + self._grace_seconds
        if expired and _ready(node) != "Unknown":
            self._mark_unknown(node, node_pods)
            return None  # the write's watch event triggers the next reconcile
        if not registered and not expired:
            return expires_at
        wanted = _taints(node, evicting=any(_ready(other) == "True" for other in nodes.values()))
        self._taint(node, wanted)
        evictions = [self._evict(pod, node) for pod in node_pods]
        times = [due for due in evictions if due is not None]
        if not expired:
            times.append(expires_at)
        return min(times, default=None)

    def _mark_unknown(self, node: Json, pods: list[Json]) -> None:
        """Set a node's conditions to Unknown and its Pods to not ready."""
        now = time(self._clock.now())

        def unknown(current: Json) -> None:
            for condition in current["status"].get("conditions") or ():
                condition |= {
                    "status": "Unknown",
                    "lastTransitionTime": now,
                    "reason": "NodeStatusUnknown",
                    "message": "Kubelet stopped posting node status.",
                }

        self._edit(node, unknown, status=True)
        self._node_events.normal(
            node, "NodeNotReady", f"Node {node['metadata']['name']} status is now: NodeNotReady"
        )
        for pod in pods:

            def not_ready(current: Json) -> None:
                for condition in current["status"].get("conditions") or ():
                    if condition["type"] == "Ready" and condition["status"] == "True":
                        condition |= {"status": "False", "lastTransitionTime": now}

            self._edit(pod, not_ready, status=True)
            self._node_events.warning(pod, "NodeNotReady", "Node is not ready")

    def _taint(self, node: Json, wanted: list[tuple[str, str]]) -> None:
        """Set the not-ready and unreachable taints, keeping all others."""
        taints = node["spec"].get("taints") or []
        kept = [
            t
            for t in taints
            if t["key"] not in _MANAGED_TAINTS or (t["key"], t["effect"]) in wanted
        ]
        have = {(t["key"], t["effect"]) for t in kept}
        now = time(self._clock.now())
        added = [
            {"key": key, "effect": effect, "timeAdded": now}
            for key, effect in wanted
            if (key, effect) not in have
        ]
        if added or len(kept) != len(taints):

            def set_taints(current: Json) -> None:
                current["spec"]["taints"] = kept + added

            self._edit(node, set_taints, status=False)

    def _evict(self, pod: Json, node: Json) -> float | None:
        """Evict a Pod that no longer tolerates a NoExecute taint, or return when that is due."""
        taints = [t for t in node["spec"].get("taints") or () if t["effect"] == "NoExecute"]
        if not taints or "deletionTimestamp" in pod["metadata"]:
            return None
        deadlines = []
        for taint in taints:
            toleration = predicates.toleration(pod, taint)
            seconds: float | None = 0.0
            if toleration is not None:
                seconds = toleration.get("tolerationSeconds")
            if seconds is not None:
                added = taint.get("timeAdded") or time(self._clock.now())
                deadlines.append(seconds_of(added) + seconds)
        if not deadlines:
            return None
        left = min(deadlines) - self._clock.now()
        if left > 0:
            return self._clock.monotonic() + left
        metadata = pod["metadata"]
        with self._condition:
            if metadata["uid"] in self._evicted:
                return None  # the watch has not shown the deletion yet
            self._evicted.add(metadata["uid"])
        text = f"Marking for deletion Pod {metadata['namespace']}/{metadata['name']}"
        self._taint_events.normal(pod, "TaintManagerEviction", text)
        reason = "Taint manager: deleting due to NoExecute taint"
        self._disrupt(pod, "DeletionByTaintManager", reason)
        self._delete(pod, None)
        return None

    def _collect(self, pod: Json, nodes: dict[str, Json]) -> float | None:
        """Force-delete a Pod whose node is missing for too long, or return when that is due."""
        uid = pod["metadata"]["uid"]
        name = pod["spec"].get("nodeName")
        if not name or name in nodes:
            self._missing.pop(uid, None)
            return None
        since = self._missing.setdefault(uid, self._clock.monotonic())
        if self._clock.monotonic() < since + _MISSING_SECONDS:
            return since + _MISSING_SECONDS
        del self._missing[uid]
        self._disrupt(pod, "DeletionByPodGC", "PodGC: node no longer exists")
        self._delete(pod, 0)
        return None

    def _disrupt(self, pod: Json, reason: str, message: str) -> None:
        condition = new_condition(
            "DisruptionTarget", "True", reason, message, time(self._clock.now())
        )

        def add(current: Json) -> None:
            conditions = current["status"].get("conditions") or []
            others = [c for c in conditions if c["type"] != "DisruptionTarget"]
            current["status"]["conditions"] = [*others, condition]

        self._edit(pod, add, status=True)

    def _delete(self, pod: Json, grace_seconds: int | None) -> None:
        metadata = pod["metadata"]
        try:
            self._client.delete(
                "v1",
                "Pod",
                metadata["name"],
                namespace=metadata["namespace"],
                options=DeleteOptions(uid=metadata["uid"], grace_period_seconds=grace_seconds),
            )
        except ApiError as error:
            if error.code not in {404, 409}:
                raise

    def _edit(self, obj: Json, change: Callable[[Json], None], *, status: bool) -> None:
        """Update an object if it exists, and cache the result ahead of the watch event."""
        metadata = obj["metadata"]
        part = "status" if status else ""
        place = {"namespace": metadata.get("namespace", ""), "subresource": part}
        try:
            self._remember(
                self._client.modify("v1", obj["kind"], metadata["name"], change, **place)
            )
        except ApiError as error:
            if error.code != 404:
                raise

    def _remember(self, obj: Json) -> None:
        with self._condition:
            if obj["kind"] == "Node":
                self._nodes[obj["metadata"]["name"]] = obj
            else:
                self._pods[obj["metadata"]["uid"]] = obj


def _reported(node: Json) -> Any:
    """Return when kubelet last reported the node's status."""
    return condition_of(node, "Ready").get("lastHeartbeatTime")


def _ready(node: Json) -> str:
    return str(condition_of(node, "Ready")["status"] or "False")


def _taints(node: Json, *, evicting: bool) -> list[tuple[str, str]]:
    """Return the not-ready and unreachable taints that a node should have."""
    ready = _ready(node)
    if ready == "True":
        return []
    key = _NOT_READY if ready == "False" else _UNREACHABLE
    taints = [(key, "NoSchedule")]
    if evicting:
        taints.append((key, "NoExecute"))
    return taints
