"""Decides whether nodes and artifacts are healthy.

A node is *available* if Pods can be expected to mount the models that it reports. Only `judge_node`
decides that, so placement, artifacts' statuses, progress, prefetches, `models`, `doctor` and the
metrics all agree.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import inf
from typing import Final

from gpustack_delivery.api_types.artifact import DEGRADED, ArtifactStatus
from gpustack_delivery.api_types.conditions import TRUE, UNKNOWN, find, holds
from gpustack_delivery.api_types.node_store import (
    CAPACITY_LOW,
    MODELS_DAMAGED,
    READY,
    ModelEntry,
    ModelState,
    NodeModelStore,
    OutageRecord,
    ReportedModels,
)
from gpustack_delivery.api_types.plugin_pods import PluginPod
from gpustack_delivery.decisions.node.reporting import is_list_full, reports_cache_failure

# These reasons are stored in an annotation and compared as a whole, so their wording must stay.
UNREPORTED: Final = "its plugin has not reported yet"
NODE_DOWN: Final = "the node is not ready"
PLUGIN_UNREADY: Final = "the plugin's Pod is not ready"
NO_PLUGIN: Final = "no plugin is registered with kubelet"
CACHE_FAILED: Final = "its cache cannot be used"
_NO_STORE: Final = "it has a plugin but no NodeModelStore"
_RESTARTING: Final = "the plugin may be restarting"
_STORE_UNREADY: Final = "its NodeModelStore is not ready"

RESTART_SECONDS: Final = 180.0
"""How long a node may take to get a working plugin, which includes pulling the image."""
UNREADY_SECONDS: Final = 60.0
"""How long a plugin that was working, or its cache, may fail before the node is unavailable."""


class NodeState(StrEnum):
    """Whether a node can deliver; the values are metric labels."""

    READY = "Ready"
    PLUGIN_GONE = "PluginGone"
    NOT_REPORTING = "NotReporting"
    NOT_READY = "NotReady"
    FULL = "Full"


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """A node's state, and whether it is available.

    Attributes:
        why: why the state is not Ready. It may quote the plugin, so it is not for tenants.
        outage: why the node mounts nothing or its report is stale, also during the grace period.
        available: whether the models that the node reports can be relied on.
        available_until: the end of the grace period, if there is an outage.
        since: when the state began, as far as an object says.
        list_full: whether the node's status has no place for another unused model.
    """

    state: NodeState
    why: str = ""
    outage: str | None = None
    available: bool = True
    available_until: float = field(default=inf, compare=False)
    since: float | None = field(default=None, compare=False)
    list_full: bool = field(default=False, compare=False)

    def believed(self, reported: ReportedModels) -> tuple[ModelEntry, ...]:
        """Return the models that this node has reported, or none if it is unavailable."""
        return reported.possibly_stale if self.available else ()

    @property
    def is_dead(self) -> bool:
        """Return whether the node is down or has no plugin, and its grace period is over."""
        return not self.available and self.outage in {NODE_DOWN, NO_PLUGIN}

    @property
    def trouble(self) -> str | None:
        """Return why the node gets no new model, in words for tenants, or None.

        A node with an invalid configuration downloads nothing, but is available: its copies mount.
        """
        if not self.available:
            return self.outage
        if self.state is NodeState.NOT_READY and not self.outage:
            return _STORE_UNREADY
        return None

    @property
    def record(self) -> OutageRecord:
        """Return the record of the outage that the leader stores on the NodeModelStore."""
        if not self.outage:
            return OutageRecord()
        if self.available:
            return OutageRecord(int(self.available_until))
        return OutageRecord(int(self.available_until), self.outage)


@dataclass(frozen=True, slots=True)
class NodeEvidence:
    """What the cluster's objects say about one node.

    The attributes `node_ready`, `registered` and `plugins` are None if the caller does not read
    that kind. The leader's record on the NodeModelStore then stands in for it.

    Attributes:
        store: None if the node has none.
        registered: whether the CSINode lists the driver.
        plugins: the plugin's Pods on this node.
        joined_at: when the Node was created.
    """

    store: NodeModelStore | None
    node_ready: bool | None = None
    registered: bool | None = None
    plugins: Collection[PluginPod] | None = None
    joined_at: float | None = None


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """Counts of nodes by state and of problems, which the leading worker exports as metrics.

    `unrestartable_pods` lacks the causes whose count is unknown.
    """

    nodes: Mapping[NodeState, int]
    stranded_artifacts: int = 0
    invalid_settings: int = 0
    lost_settings: int = 0
    expiring_credentials: int = 0
    unrestartable_pods: Mapping[str, int] = field(default_factory=dict)


def judge_store(store: NodeModelStore) -> NodeHealth:
    """Return a node's health according to its NodeModelStore alone."""
    ready = find(store.status.conditions, READY)
    full = find(store.status.conditions, CAPACITY_LOW)
    if ready is None:
        return NodeHealth(NodeState.NOT_REPORTING, UNREPORTED)
    if 0 < store.status.observed_generation < store.metadata.generation:
        why = "its plugin has not reported on its latest configuration"
        return NodeHealth(NodeState.NOT_REPORTING, why)
    if ready.status != TRUE:
        return NodeHealth(NodeState.NOT_READY, ready.message, since=ready.transition_time)
    if full is not None and full.status == TRUE:
        return NodeHealth(NodeState.FULL, full.message or full.reason, since=full.transition_time)
    return NodeHealth(NodeState.READY)


def unready_plugins(pods: Collection[PluginPod]) -> set[str]:
    """Return the nodes that have a plugin's Pod, but no ready one.

    Nothing else shows that a plugin crashes or is cut off from the API server. Its NodeModelStore
    keeps the last report, and the registrar beside it keeps the driver registered.
    """
    return {pod.node for pod in pods} - {pod.node for pod in pods if pod.ready}


def judge_node(evidence: NodeEvidence, now: float) -> NodeHealth:
    """Return a node's health, and whether it is available.

    A NodeModelStore outlives its plugin and keeps the last report. So a node is available only
    while it is up, the driver is registered, and the plugin's Pod and its cache work. A grace
    period keeps a rollout from changing any status.
    """
    store = evidence.store
    if store:
        health = judge_store(store)
    else:
        health = NodeHealth(NodeState.NOT_REPORTING, _NO_STORE)
    if health.since is None:
        health = replace(health, since=evidence.joined_at)
    list_full = store is not None and is_list_full(store)
    outage = _outage(evidence)
    if not outage:
        return replace(health, list_full=list_full)
    until = _end_of_grace(evidence, outage, now)
    if outage == NO_PLUGIN:
        health = NodeHealth(NodeState.PLUGIN_GONE, outage)
    elif outage == NODE_DOWN:
        health = NodeHealth(NodeState.NOT_REPORTING, outage, since=until)
    elif health.state is not NodeState.NOT_READY:  # otherwise the plugin has said more
        health = NodeHealth(NodeState.NOT_REPORTING, outage)
    ended = now >= until or bool(store and store.outage.out_of_service)
    return replace(
        health, outage=outage, available=not ended, available_until=until, list_full=list_full
    )


def mountable_models(store: NodeModelStore) -> list[ModelEntry]:
    """Return the models that a new Pod on a node can be expected to mount at once.

    A node gets no grace period here, because a Pod stays on its node even if the outage lasts. One
    that cannot read some model is not relied on for any, since its status may not say which.

    Rule: SC-PRF-02.
    """
    conditions = store.status.conditions
    damaged = find(conditions, MODELS_DAMAGED)
    works = holds(conditions, READY) and not (damaged and damaged.status == UNKNOWN)
    if not works:
        return []
    models = judge_node(NodeEvidence(store), now=inf).believed(store.status.models)
    return [entry for entry in models if entry.state is ModelState.READY]


def judge_nodes(
    stores: Mapping[str, NodeModelStore],
    registered: Collection[str] | None,
    down: Collection[str] | None,
    plugins: Collection[PluginPod] | None,
    now: float,
) -> dict[str, NodeHealth]:
    """Return the health of every node that runs the plugin or once did.

    An argument is None if the caller lacks the permission to list that kind.

    Args:
        registered: the nodes whose CSINode lists the driver.
        down: the Nodes that are not ready.
    """
    pods: dict[str, list[PluginPod]] = {}
    for pod in plugins or ():
        pods.setdefault(pod.node, []).append(pod)
    judged = {}
    for name in {*stores, *(registered or ())}:
        evidence = NodeEvidence(stores.get(name))
        if down is not None:
            evidence = replace(evidence, node_ready=name not in down)
        if registered is not None:
            evidence = replace(evidence, registered=name in registered)
        if plugins is not None:
            evidence = replace(evidence, plugins=pods.get(name, ()))
        judged[name] = judge_node(evidence, now)
    return judged


def _outage(evidence: NodeEvidence) -> str | None:
    """Return why a node mounts nothing or cannot correct its report, or None."""
    if evidence.node_ready is False:
        return NODE_DOWN
    if evidence.registered is False:
        return NO_PLUGIN
    if unready_plugins(evidence.plugins or ()):
        return PLUGIN_UNREADY
    sees_all = None not in (evidence.node_ready, evidence.registered, evidence.plugins)
    if not evidence.store:
        return None
    return _stored_outage(evidence.store, sees_all=sees_all)


def _stored_outage(store: NodeModelStore, *, sees_all: bool) -> str | None:
    """Return the outage that a NodeModelStore shows, or None.

    That is a failed cache, or else the outage that the leading worker has recorded there. The
    record is ignored if the caller reads Nodes, CSINodes and Pods itself (`sees_all`).
    """
    if reports_cache_failure(store.status):
        return CACHE_FAILED
    if sees_all or store.outage.available_until is None:
        return None
    return store.outage.out_of_service or _RESTARTING


def _end_of_grace(evidence: NodeEvidence, outage: str, now: float) -> float:
    """Return when a node with an outage becomes unavailable.

    That is the earliest deadline in the evidence, or else `now`. The leading worker's record is one
    of them, so a Pod that is replaced again and again gains no time.
    """
    store = evidence.store
    joining_until = (evidence.joined_at or -inf) + RESTART_SECONDS
    if store is None and now < joining_until:
        return joining_until  # a new node is not even ready at first
    ends = []
    if store is not None and store.outage.available_until is not None:
        ends.append(store.outage.available_until)
    if outage == NODE_DOWN:
        ends.append(now)  # Kubernetes has already waited
    if store is not None and outage == CACHE_FAILED:
        ends.append((judge_store(store).since or now) + UNREADY_SECONDS)
    starting = [pod for pod in evidence.plugins or () if not (pod.ready or pod.terminating)]
    if starting:
        ends.append(max(_ready_by(pod, now) for pod in starting))
    return min(ends, default=now)


def _ready_by(pod: PluginPod, now: float) -> float:
    """Return when the grace period of an unready plugin Pod ends; a new Pod gets more time."""
    failed = (pod.readiness_changed_at or now) + UNREADY_SECONDS
    return max(failed, (pod.created_at or 0.0) + RESTART_SECONDS)


def is_stranded(status: ArtifactStatus) -> bool:
    """Return whether an artifact cannot be delivered because neither a source nor a node has it.

    This applies only to an artifact that resolved to its expected digest.
    """
    degraded = status.is_resolved and holds(status.conditions, DEGRADED)
    return degraded and status.is_fallback and not status.nodes.ready
