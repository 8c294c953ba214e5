"""The leader's informers, one per kind, started and stopped together.

To limit memory and keep credentials out of it, the caches hold only what the controllers need. For
a Secret that is its resourceVersion, the names of its credential keys and any IAM role that it asks
for; for a claim, that it is not being deleted. Only our own Pods are cached, pending Pods that ask
for an early image pull, Pods that the webhooks have labelled, and the `PodNeeds` of running Pods.
ModelDeployments and Instances lack their Pod templates. The CRDs of these two, of ModelGrant and of
InstanceType need not be installed.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, TypedDict

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.consumers import (
    INSTANCE_TYPES,
    INSTANCES,
    MODEL_DEPLOYMENTS,
    Instance,
    InstanceType,
    ModelDeployment,
)
from gpustack_delivery.api_types.grant import ModelGrant
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.api_types.plugin_pods import COMPONENT_SELECTOR, PluginPod
from gpustack_delivery.api_types.prefetch import LABEL_PREFETCH, ModelPrefetch
from gpustack_delivery.api_types.resources import (
    CLAIMS,
    CSI_DRIVERS,
    CSI_NODES,
    DRIVER_NAME,
    MODEL_ARTIFACTS,
    MODEL_GRANTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NAMESPACES,
    NODE_MODEL_STORES,
    NODES,
    PODS,
    SECRETS,
    Json,
    Resource,
)
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.api_types.sources.credentials import secret_data
from gpustack_delivery.api_types.sources.roles import RoleSecret
from gpustack_delivery.api_types.stores import ModelStore, ModelStoreBinding
from gpustack_delivery.api_types.wire import optional_time
from gpustack_delivery.decisions.pods.client_home import AT_HOME_LABEL, SuspectPod
from gpustack_delivery.decisions.pods.consuming import CONSUMER_LABEL, models_of
from gpustack_delivery.decisions.pods.pulling import (
    PULL_EARLY_LABEL,
    PULL_POD_LABEL,
    PullPod,
    StartingPod,
)
from gpustack_delivery.decisions.pods.rendering import Taint, WarmUpPod
from gpustack_delivery.decisions.pods.restarting import PodNeeds
from gpustack_delivery.decisions.pods.status import condition, has_ended
from gpustack_delivery.kube.informer import Informer, ListWatcher
from gpustack_delivery.kube.optional import OptionalKinds
from gpustack_delivery.ports import Clock, Kube, ListSelection
from gpustack_delivery.redaction import Token

# These types never hold a source token, and Helm's Secrets are large.
_CREDENTIAL_TYPES: Final = "type!=helm.sh/release.v1,type!=kubernetes.io/service-account-token"
_CREDENTIAL_KEYS: Final = frozenset(key for kind in SourceKind for key in kind.record.secret.keys)
_CONFIGZ_MINOR: Final = 33
"""The first Kubernetes minor version with the `nodes/configz` permission."""


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """The fields of a Node that the controllers use."""

    uid: str
    labels: Mapping[str, str]
    terminating: bool
    taints: tuple[Taint, ...] = ()
    kubelet: str | None = None
    """The kubelet's URL, None if it does not support `nodes/configz`."""
    ready: bool = True
    created_at: float | None = None

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> NodeFacts:
        """Read a Node."""
        metadata = Metadata.from_wire(body)
        taints = (body.get("spec") or {}).get("taints") or ()
        return cls(
            metadata.uid,
            metadata.labels,
            metadata.terminating,
            tuple(Taint.from_wire(taint) for taint in taints),
            _kubelet(body.get("status") or {}),
            is_node_ready(body),
            optional_time(body["metadata"].get("creationTimestamp")),
        )


def is_node_ready(node: Mapping[str, Any]) -> bool:
    """Return False if a Node's Ready condition is False or Unknown."""
    conditions = (node.get("status") or {}).get("conditions") or ()
    return all(one["status"] == "True" for one in conditions if one["type"] == "Ready")


def _kubelet(status: Mapping[str, Any]) -> str | None:
    """Return the URL of a kubelet that supports `nodes/configz`, None for an older one."""
    version = re.match(r"v1\.(\d+)\.", (status.get("nodeInfo") or {}).get("kubeletVersion", ""))
    if not version or int(version[1]) < _CONFIGZ_MINOR:
        return None
    endpoint = (status.get("daemonEndpoints") or {}).get("kubeletEndpoint") or {}
    for address in status.get("addresses") or ():
        if address["type"] == "InternalIP":
            host = address["address"]
            if ":" in host:
                host = f"[{host}]"
            return f"https://{host}:{endpoint.get('Port') or 10250}"
    return None


@dataclass(frozen=True, slots=True)
class ConsumerPod:
    """A Pod that a ModelDeployment or an Instance runs."""

    metadata: Metadata
    ended: bool
    ready: bool
    models: Mapping[str, str]

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> ConsumerPod:
        """Read a Pod's metadata, its state, and the models that it mounts."""
        ready = condition(body, "Ready").get("status") == "True"
        return cls(Metadata.from_wire(body), has_ended(body), ready, models_of(body))


@dataclass(frozen=True, slots=True)
class SecretFacts:
    """A Secret without its values; `keys` are its non-empty keys that may hold a credential."""

    version: str
    keys: frozenset[str]
    role: RoleSecret | None = None

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> SecretFacts:
        """Read a Secret."""
        filled = (key for key, text in secret_data(body).items() if Token.of_text(text))
        version = Metadata.from_wire(body).resource_version
        return cls(version, _CREDENTIAL_KEYS.intersection(filled), RoleSecret.from_wire(body))

    def is_empty_for(self, kind: SourceKind) -> bool:
        """Return whether the Secret holds nothing with which a node could log in at a source."""
        return not (self.keys & kind.record.secret.keys or self.role)


def lists_driver(csi_node: Mapping[str, Any]) -> bool:
    """Return whether a CSINode lists our driver."""
    drivers = (csi_node.get("spec") or {}).get("drivers") or ()
    return any(driver.get("name") == DRIVER_NAME for driver in drivers)


def _bare_deployment(body: Json) -> ModelDeployment:
    return replace(ModelDeployment.from_wire(body), roles=())


def _bare_instance(body: Json) -> Instance:
    return replace(Instance.from_wire(body), template={})


class _Parts(TypedDict, total=False):
    """The fields, at any depth, that `PodNeeds` and the informer read from a Pod."""

    metadata: _Parts
    name: str
    namespace: str
    deletionTimestamp: Any
    ownerReferences: Any
    spec: _Parts
    nodeName: str
    volumes: Any
    containers: list[_Parts] | None
    initContainers: list[_Parts] | None
    ephemeralContainers: list[_Parts] | None
    volumeMounts: Any


def _running_pods(kube: Kube, clock: Clock) -> Informer[PodNeeds | None]:
    """Return an informer that reads all running Pods, since no label marks those with a model.

    Their size is not ours to choose, so the pages are small, and most of each Pod is not decoded.
    No watch can follow a list that takes longer than the API server remembers changes, which is 75
    seconds. Without a rest, a very large cluster would then be listed all the time.
    """
    running = "status.phase=Running"
    selection = ListSelection(PODS, "", f"!{LABEL_PREFETCH}", running, page_size=250, parts=_Parts)
    return Informer(kube, clock, selection, PodNeeds.of, rest=3.0)


class Informers:
    """The informers of one term of leadership.

    Args:
        secrets_in: limits Secrets to one namespace.
        plugins_in: the namespace of the plugins' Pods.
    """

    def __init__(
        self, kube: Kube, clock: Clock, secrets_in: str = "", plugins_in: str = ""
    ) -> None:
        self.secrets_in = secrets_in
        self._all: list[Informer[Any]] = []

        def add[Record](
            resource: Resource,
            decode: Callable[[Json], Record],
            client: ListWatcher = kube,
            *,
            namespace: str = "",
            labels: str = "",
            fields: str = "",
        ) -> Informer[Record]:
            selection = ListSelection(resource, namespace, labels, fields)
            informer = Informer(client, clock, selection, decode)
            self._all.append(informer)
            return informer

        self.artifacts = add(MODEL_ARTIFACTS, ModelArtifact.from_wire)
        self.node_stores = add(NODE_MODEL_STORES, NodeModelStore.from_wire)
        self.stores = add(MODEL_STORES, ModelStore.from_wire)
        self.nodes = add(NODES, NodeFacts.from_wire)
        self.namespace_uids = add(NAMESPACES, lambda body: Metadata.from_wire(body).uid)
        self.csi_nodes = add(CSI_NODES, lists_driver)
        self.csi_drivers = add(
            CSI_DRIVERS, Metadata.from_wire, fields=f"metadata.name={DRIVER_NAME}"
        )
        self.secrets = add(
            SECRETS, SecretFacts.from_wire, namespace=secrets_in, fields=_CREDENTIAL_TYPES
        )
        self.claims = add(CLAIMS, lambda body: not Metadata.from_wire(body).terminating)
        self.bindings = add(MODEL_STORE_BINDINGS, ModelStoreBinding.from_wire)
        self.prefetches = add(MODEL_PREFETCHES, ModelPrefetch.from_wire)
        self.plugins = add(
            PODS, PluginPod.from_wire, namespace=plugins_in, labels=COMPONENT_SELECTOR
        )
        self.warm_ups = add(PODS, WarmUpPod.from_wire, labels=LABEL_PREFETCH)
        self.consumer_pods = add(PODS, ConsumerPod.from_wire, labels=CONSUMER_LABEL)
        self.pull_pods = add(PODS, PullPod.from_wire, labels=PULL_POD_LABEL)
        self.suspect_pods = add(PODS, SuspectPod.from_wire, labels=AT_HOME_LABEL)
        self.starting_pods = add(
            PODS,
            StartingPod.from_wire,
            labels=f"{PULL_EARLY_LABEL}=true",
            fields="status.phase=Pending",
        )
        self.running_pods = _running_pods(kube, clock)
        self._all.append(self.running_pods)
        optional = OptionalKinds(kube, clock)
        self.grants = add(MODEL_GRANTS, ModelGrant.from_wire, optional)
        self.deployments = add(MODEL_DEPLOYMENTS, _bare_deployment, optional)
        self.instances = add(INSTANCES, _bare_instance, optional)
        self.instance_types = add(INSTANCE_TYPES, InstanceType.from_wire, optional)

    def start(self) -> None:
        """Start all informers; subscribe to them first."""
        for informer in self._all:
            informer.start()

    def stop(self) -> None:
        """End every watch."""
        for informer in self._all:
            informer.stop()

    def wait_synced(self, seconds: float) -> bool:
        """Wait until the controllers' informers have synced; False on timeout.

        Only a metric reads the running Pods, whose list is slow in a large cluster.
        """
        needed = (informer for informer in self._all if informer is not self.running_pods)
        return all(informer.wait_synced(seconds) for informer in needed)
