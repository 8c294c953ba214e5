"""Runs the Pods of ModelDeployments and Instances.

A deployment has `replicas` Pods for each of its roles, and a finished Pod is replaced; an instance
has one Pod, which is never replaced. A Pod is rendered once, when its artifacts are resolved:
changed templates apply only to later Pods, as in a ReplicaSet. A role or an instance without
containers runs nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from gpustack_delivery.api_types.artifact import RESOLVED, ModelArtifact
from gpustack_delivery.api_types.conditions import FALSE, find
from gpustack_delivery.api_types.consumers import (
    INSTANCES,
    MODEL_DEPLOYMENTS,
    ModelVolume,
)
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import PODS, Json
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.decisions.pods.consuming import (
    MountedArtifact,
    PodOwner,
    render,
    template_problem,
)
from gpustack_delivery.decisions.pods.preference import HOSTNAME, holders, usable_copies
from gpustack_delivery.decisions.settings import DELIVERY_MODE, NODE_DELIVERY
from gpustack_delivery.errors import (
    AlreadyExistsError,
    ConflictError,
    ForbiddenError,
    InvalidError,
    NotFoundError,
)
from gpustack_delivery.kube.controller import Controller
from gpustack_delivery.kube.events import WARNING, EventRecorder
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.controllers import ControllerContext
from gpustack_delivery.worker.informers import ConsumerPod

_THREADS: Final = 2
_VOLUME: Final = "model"
_RETRY_SECONDS: Final = 5.0


@dataclass(frozen=True, slots=True)
class _Plan:
    """A consumer's desired Pods: templates by Pod name, and their volumes."""

    owner: PodOwner
    templates: Mapping[str, Json]
    volumes: Sequence[ModelVolume]
    is_deployment: bool


class Consumers:
    """The controllers of ModelDeployments and Instances."""

    def __init__(self, context: ControllerContext) -> None:
        self._kube = context.kube
        self._events = EventRecorder(context.kube, context.clock)
        informers = context.informers
        self._informers = informers
        self._settings = context.settings
        make = partial(Controller, clock=context.clock, observer=context.observer, threads=_THREADS)
        self._deployments = make("deployments", self._reconcile_deployment)
        self._instances = make("instances", self._reconcile_instance)
        informers.deployments.subscribe(lambda key, _old, _new: self._deployments.enqueue(key))
        informers.instances.subscribe(lambda key, _old, _new: self._instances.enqueue(key))
        informers.consumer_pods.subscribe(self._pod_changed)
        informers.artifacts.subscribe(self._artifact_changed)

    def start(self) -> None:
        """Start reconciling; the informers must be synced."""
        self._deployments.start(self._informers.deployments.items())
        self._instances.start(self._informers.instances.items())

    def stop(self) -> None:
        """Stop, and wait for running reconciles."""
        self._deployments.stop()
        self._instances.stop()

    def _pod_changed(self, _key: Key, old: ConsumerPod | None, new: ConsumerPod | None) -> None:
        for pod in filter(None, (old, new)):
            for owner in pod.metadata.owners:
                key = (pod.metadata.namespace, owner.name)
                if owner.kind == MODEL_DEPLOYMENTS.kind:
                    self._deployments.enqueue(key)
                elif owner.kind == INSTANCES.kind:
                    self._instances.enqueue(key)

    def _artifact_changed(
        self, key: Key, old: ModelArtifact | None, new: ModelArtifact | None
    ) -> None:
        if new is None or (old is not None and _resolution(old) == _resolution(new)):
            return
        namespace, name = key
        for dependent, deployment in self._informers.deployments.items().items():
            if dependent[0] == namespace and name in deployment.artifact_names:
                self._deployments.enqueue(dependent)
        for dependent, instance in self._informers.instances.items().items():
            if dependent[0] == namespace and name in instance.artifact_names:
                self._instances.enqueue(dependent)

    def _reconcile_deployment(self, key: Key) -> float | None:
        namespace, name = key
        found = self._informers.deployments.get(name, namespace)
        if found is None or found.metadata.terminating:
            return None
        owner = PodOwner(MODEL_DEPLOYMENTS, found.metadata)
        if self._is_malformed(owner, (role.template for role in found.roles)):
            return None
        templates = {}
        for role in found.roles:
            if _has_containers(role.template):
                for number in range(role.replicas):
                    templates[f"{name}-{role.name}-{number}"] = role.template
        volumes = []
        if found.artifact_name:
            volumes.append(ModelVolume(_VOLUME, found.mount_path, found.artifact_name))
        return self._sync_pods(_Plan(owner, templates, volumes, is_deployment=True))

    def _reconcile_instance(self, key: Key) -> float | None:
        namespace, name = key
        found = self._informers.instances.get(name, namespace)
        if found is None or found.metadata.terminating:
            return None
        owner = PodOwner(INSTANCES, found.metadata)
        if self._is_malformed(owner, [found.template]):
            return None
        templates = {}
        if _has_containers(found.template):
            templates[name] = found.template
        return self._sync_pods(_Plan(owner, templates, found.volumes, is_deployment=False))

    def _is_malformed(self, owner: PodOwner, templates: Iterable[Json]) -> bool:
        """Return whether a Pod template is invalid, and if so record an Event on its owner."""
        problem = _first_problem(list(templates))
        if problem:
            self._warn(owner, "InvalidTemplate", problem)
        return bool(problem)

    def _sync_pods(self, plan: _Plan) -> float | None:
        """Create missing Pods, and delete surplus ones and a ModelDeployment's finished ones."""
        pods = {pod.metadata.name: pod for pod in self._pods_of(plan.owner.metadata)}
        for name, pod in pods.items():
            ended = plan.is_deployment and pod.ended
            if (name not in plan.templates or ended) and not pod.metadata.terminating:
                with suppress(NotFoundError, ConflictError):  # already deleted or replaced
                    self._kube.delete(PODS, name, pod.metadata.namespace, uid=pod.metadata.uid)
        missing = plan.templates.keys() - pods.keys()
        if not missing:
            return None
        mounts = self._mounts(plan)
        if mounts is None:
            return None  # requeued when the artifact changes
        hostnames = self._hostnames(mounts)
        requeue = None
        for name in sorted(missing):
            body = render(plan.owner, name, plan.templates[name], mounts, hostnames)
            try:
                self._kube.create(PODS, body, plan.owner.metadata.namespace)
            except AlreadyExistsError:
                requeue = _RETRY_SECONDS  # not in the cache yet, or not ours
            except (InvalidError, ForbiddenError) as error:
                message = f"the Pod {name} is refused: {error.detail or error}"
                self._warn(plan.owner, "FailedCreate", message)
                raise
        return requeue

    def _warn(self, owner: PodOwner, reason: str, message: str) -> None:
        self._events.record(owner.resource, owner.metadata, WARNING, reason, message)

    def _pods_of(self, owner: Metadata) -> Iterator[ConsumerPod]:
        for pod in self._informers.consumer_pods.items().values():
            if any(each.controller and each.uid == owner.uid for each in pod.metadata.owners):
                yield pod

    def _mounts(self, plan: _Plan) -> list[MountedArtifact] | None:
        """Return the artifacts that a new Pod mounts, or None while one is missing or unresolved.

        Under Engine delivery, a ModelDeployment mounts nothing for a model hub's artifact, because
        the inference engine downloads the model itself.

        Rule: NS-MNT-01.
        """
        namespace = plan.owner.metadata.namespace
        found = []
        by_node = self._settings.values()[DELIVERY_MODE.name] == NODE_DELIVERY
        for each in plan.volumes:
            name = each.artifact_name
            artifact = self._informers.artifacts.get(name, namespace)
            if artifact is None:
                message = f"there is no ModelArtifact {name} in {namespace} yet"
                self._warn(plan.owner, "ArtifactMissing", message)
                return None
            if not artifact.status.is_resolved:
                resolved = find(artifact.status.conditions, RESOLVED)
                if resolved and resolved.status == FALSE:
                    message = f"Pods wait for the ModelArtifact {name}: {resolved.message}"
                    self._warn(plan.owner, "ArtifactNotResolved", message)
                return None
            by_engine = plan.is_deployment and not by_node
            source = artifact.spec.source
            if not (by_engine and isinstance(source, RemoteSource) and source.kind.is_model_hub):
                found.append(MountedArtifact(each.name, each.mount_path, artifact))
        return found

    def _hostnames(self, mounts: Sequence[MountedArtifact]) -> dict[str, list[str]]:
        """Return, by digest, the host names of nodes that hold each model, for node affinity."""
        informers = self._informers
        stores = informers.node_stores.items()
        copies = {key[1]: usable_copies(store) for key, store in stores.items()}
        with_driver = {key[1] for key, lists in informers.csi_nodes.items().items() if lists}
        labels = {key[1]: node.labels for key, node in informers.nodes.items().items()}
        hostnames = {}
        for mount in mounts:
            if mount.digest:
                nodes = holders(mount.digest, copies, with_driver)
                named = [node for node in nodes if HOSTNAME in labels.get(node, {})]
                hostnames[mount.digest] = [labels[node][HOSTNAME] for node in named]
        return hostnames


def _first_problem(templates: Sequence[Json]) -> str | None:
    """Return why one of these Pod templates is invalid, or None if all are valid."""
    for template in templates:
        problem = template_problem(template)
        if problem:
            return problem
    for template in templates:
        if template.get("spec") and not _has_containers(template):
            return "spec.containers of the template is missing or empty, so it makes no Pod"
    return None


def _resolution(artifact: ModelArtifact) -> tuple[bool, str]:
    """Return whether an artifact is resolved, and the message of its Resolved condition."""
    resolved = find(artifact.status.conditions, RESOLVED)
    message = resolved.message if resolved else ""
    return artifact.status.is_resolved, message


def _has_containers(template: Mapping[str, Any]) -> bool:
    return bool((template.get("spec") or {}).get("containers"))
