"""Lists of cluster objects that several checks need; each list is read once, on first use."""

from contextlib import suppress
from functools import cached_property
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.conditions import holds, read_conditions
from gpustack_delivery.api_types.node_store import ModelEntry, NodeModelStore
from gpustack_delivery.api_types.plugin_pods import PluginPod
from gpustack_delivery.api_types.resources import (
    CSI_NODES,
    EVENTS,
    MODEL_ARTIFACTS,
    NODE_MODEL_STORES,
    NODES,
    PODS,
    Json,
    Resource,
)
from gpustack_delivery.cli.shell import Command, command
from gpustack_delivery.decisions.health import (
    CACHE_FAILED,
    NO_PLUGIN,
    NODE_DOWN,
    NodeHealth,
    judge_nodes,
)
from gpustack_delivery.errors import KubeError, NotFoundError
from gpustack_delivery.kube.objects import events_by_object, list_all
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.informers import is_node_ready, lists_driver

DISK_PRESSURE: Final = "the node has DiskPressure, so kubelet evicts Pods and admits few new ones"
_NO_FINALIZERS: Final = '{"metadata":{"finalizers":null}}'
_PLUGINS: Final = (
    "app.kubernetes.io/name=gpustack-delivery,app.kubernetes.io/component=model-manager"
)


def resource_of(api_version: str, kind: str) -> Resource:
    """Return the resource of a kind whose plural is regular.

    The result also works for a cluster-scoped kind, if the caller passes no namespace.
    """
    group, _, version = api_version.rpartition("/")
    if kind.endswith("cy"):
        plural = f"{kind[:-1]}ies"
    else:
        plural = f"{kind}s"
    return Resource(group, version, plural.lower(), kind)


def stored(kind: Resource) -> str:
    """Return kubectl's full name for one of our CRDs, which works without the aggregated API."""
    return f"{kind.plural}.{kind.version}.{kind.group}"


def release_finalizers(kind: str, body: Json) -> Command:
    """Return the command that removes an object's finalizers."""
    name = body["metadata"]["name"]
    namespace = body["metadata"].get("namespace")
    where = [name]
    if namespace:
        where += ["-n", namespace]
    return command("kubectl patch {} {} --type=merge -p {}", kind, where, _NO_FINALIZERS)


def full_name(body: Json) -> str:
    """Return `namespace/name`, or the name alone."""
    return "/".join(filter(None, map(body["metadata"].get, ("namespace", "name"))))


class ClusterObjects:
    """Lists the cluster's objects for the checks, and caches each list.

    A member raises `KubeError` if a list that it needs cannot be read.
    """

    def __init__(self, kube: Kube) -> None:
        self.kube = kube
        self._health: dict[float, dict[str, NodeHealth]] = {}
        self._lists: dict[tuple[Resource, str], list[Json]] = {}
        self._events: dict[tuple[str, str], dict[str, list[Json]]] = {}

    def all(self, kind: Resource, labels: str = "") -> list[Json]:
        """Return the objects of a kind that a label selector matches; none if its CRD is missing.

        `check_definitions` reports the missing CRD.
        """
        if (kind, labels) not in self._lists:
            try:
                self._lists[kind, labels] = list(list_all(self.kube, kind, label_selector=labels))
            except NotFoundError:
                self._lists[kind, labels] = []
        return self._lists[kind, labels]

    def events(self, selector: str, namespace: str = "") -> dict[str, list[Json]]:
        """Return the Events that a field selector matches, by the UID of their object."""
        if (selector, namespace) not in self._events:
            found = list_all(self.kube, EVENTS, namespace, field_selector=selector)
            self._events[selector, namespace] = events_by_object(found)
        return self._events[selector, namespace]

    def ask_node(self, node: str) -> tuple[Command, ...]:
        """Return the command that runs doctor on a node, if a plugin's Pod is there."""
        ask = "kubectl exec -n {} {} -c main -- gpustack-delivery doctor"
        with suppress(KubeError):
            pod = self._plugin_by_node.get(node)
            if pod:
                return (command(ask, pod["metadata"]["namespace"], pod["metadata"]["name"]),)
        return ()

    def entry(self, node: str, digest: str | None) -> ModelEntry | None:
        """Return what a node last reported about a model."""
        store = self.stores.get(node)
        if store is None:
            return None
        for entry in store.status.models.possibly_stale:
            if entry.digest == digest:
                return entry
        return None

    def health(self, now: float) -> dict[str, NodeHealth]:
        """Return the health of each node that runs the plugin or once did."""
        if now not in self._health:
            judged = judge_nodes(self.stores, self.registered, self.down, self.plugins, now)
            self._health[now] = judged
        return self._health[now]

    def plugin_outage(self, node: str, now: float) -> str | None:
        """Return why no plugin can be relied on to mount and unmount on a node now, or None."""
        health = self.health(now).get(node)
        if health is None:
            return NO_PLUGIN
        if health.outage == CACHE_FAILED:  # that plugin still responds, and reports its own errors
            return None
        return health.outage

    @cached_property
    def artifacts(self) -> dict[tuple[str, str], ModelArtifact]:
        """Return the artifacts by namespace and name."""
        found = map(ModelArtifact.from_wire, self.all(MODEL_ARTIFACTS))
        return {(one.metadata.namespace, one.metadata.name): one for one in found}

    @cached_property
    def stores(self) -> dict[str, NodeModelStore]:
        """Return the NodeModelStores by node."""
        found = map(NodeModelStore.from_wire, self.all(NODE_MODEL_STORES))
        return {one.metadata.name: one for one in found}

    @cached_property
    def registered(self) -> set[str]:
        """Return the nodes whose CSINode lists our driver."""
        found = list_all(self.kube, CSI_NODES)
        return {one["metadata"]["name"] for one in found if lists_driver(one)}

    @cached_property
    def down(self) -> set[str]:
        """Return the Nodes that are not ready."""
        return {name for name, trouble in self.troubles.items() if trouble == NODE_DOWN}

    @cached_property
    def troubles(self) -> dict[str, str]:
        """Return a description of the problem of each Node that is down or short of disk."""
        found = {}
        for node in list_all(self.kube, NODES):
            if not is_node_ready(node):
                found[node["metadata"]["name"]] = NODE_DOWN
            elif holds(read_conditions(node.get("status") or {}), "DiskPressure"):
                found[node["metadata"]["name"]] = DISK_PRESSURE
        return found

    @cached_property
    def plugins(self) -> list[PluginPod]:
        """Return the plugins' Pods."""
        return list(map(PluginPod.from_wire, self.all(PODS, _PLUGINS)))

    @cached_property
    def _plugin_by_node(self) -> dict[str, Json]:
        return {pod["spec"].get("nodeName"): pod for pod in reversed(self.all(PODS, _PLUGINS))}
