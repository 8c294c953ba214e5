"""Runs the Pods of ModelDeployments and Instances.

A deployment has `replicas` Pods for each of its roles, and a finished Pod is replaced; an instance
has one Pod, which is never replaced. A Pod is rendered once, when its artifacts are resolved:
changed templates apply only to later Pods, as in a ReplicaSet. A role or an instance without
containers runs nothing.

A Pod is *outdated* if its owner's artifact now has other files: the reference has changed, or the
artifact was created again. A deployment replaces such Pods. An event says so while there is one.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from gpustack_delivery.api_types.artifact import RESOLVED, ModelArtifact
from gpustack_delivery.api_types.conditions import FALSE, find
from gpustack_delivery.api_types.consumers import (
    MODEL_DEPLOYMENTS,
    Instance,
    ModelDeployment,
    ModelVolume,
)
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import PODS, Json, Resource
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.decisions.entitlement import is_entitled
from gpustack_delivery.decisions.pods.consuming import (
    MountedArtifact,
    PodOwner,
    has_other_model,
    render,
    template_problem,
)
from gpustack_delivery.decisions.pods.preference import HOSTNAME, holders, usable_copies
from gpustack_delivery.decisions.pods.rendering import bounded
from gpustack_delivery.decisions.settings import DELIVERY_MODE, NODE_DELIVERY
from gpustack_delivery.errors import (
    AlreadyExistsError,
    ConflictError,
    ForbiddenError,
    InvalidError,
    NotFoundError,
)
from gpustack_delivery.kube.events import WARNING
from gpustack_delivery.kube.informer import Informer, Key
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler
from gpustack_delivery.worker.informers import ConsumerPod

_THREADS: Final = 2
_VOLUME: Final = "model"
_RETRY_SECONDS: Final = 5.0
_REMIND_SECONDS: Final = 1800.0  # an event lasts for an hour
_OTHER_MODEL: Final = "OtherModel"
_REPLACING: Final = (
    "some Pods have another model than the ModelArtifact {}; they are replaced one at a time, "
    "whenever all Pods are ready"
)
_KEEPING: Final = "the Pod has another model than the ModelArtifact {}; delete the Pod to switch"
_MIXED: Final = (
    "the Pods have different models, and stay so until the ModelArtifact {} can be mounted"
)


@dataclass(frozen=True, slots=True)
class _Plan:
    """A consumer's desired Pods: templates by Pod name, and their volumes."""

    owner: PodOwner
    templates: Mapping[str, Json]
    volumes: Sequence[ModelVolume]
    is_deployment: bool


class Consumers(Reconciler):
    """The controller of ModelDeployments or of Instances; keys are namespace and name."""

    def __init__(self, context: ControllerContext, resource: Resource) -> None:
        informers = context.informers
        self._resource = resource
        self._consumers: Informer[ModelDeployment] | Informer[Instance]
        if resource == MODEL_DEPLOYMENTS:
            name, self._consumers = "deployments", informers.deployments
        else:
            name, self._consumers = "instances", informers.instances
        super().__init__(context, name, threads=_THREADS, initial_keys=self._consumers.items)
        self._consumers.subscribe(lambda key, _old, _new: self._controller.enqueue(key))
        informers.consumer_pods.subscribe(self._pod_changed)
        informers.artifacts.subscribe(self._artifact_changed)

    def _pod_changed(self, _key: Key, old: ConsumerPod | None, new: ConsumerPod | None) -> None:
        for pod in filter(None, (old, new)):
            for owner in pod.metadata.owners:
                if owner.kind == self._resource.kind:
                    self._controller.enqueue((pod.metadata.namespace, owner.name))

    def _artifact_changed(
        self, key: Key, old: ModelArtifact | None, new: ModelArtifact | None
    ) -> None:
        if new is None or (old is not None and _resolution(old) == _resolution(new)):
            return
        namespace, name = key
        for dependent, consumer in self._consumers.items().items():
            if dependent[0] == namespace and name in consumer.artifact_names:
                self._controller.enqueue(dependent)

    def _reconcile(self, key: Key) -> float | None:
        namespace, name = key
        cached = self._consumers.get(name, namespace)
        if cached is None:
            return None
        # Pod templates may be of any size, so the cache holds none.
        found = cached.from_wire(self._kube.get(self._resource, name, namespace))
        if found.metadata.terminating:
            return None
        owner = PodOwner(self._resource, found.metadata)
        parts = found.roles if isinstance(found, ModelDeployment) else [found]
        problem = _first_problem([part.template for part in parts])
        if problem:
            self._warn(owner, "InvalidTemplate", problem)
            return None
        return self._sync_pods(_plan(owner, found))

    def _sync_pods(self, plan: _Plan) -> float | None:
        """Create missing Pods, and delete surplus ones and a ModelDeployment's finished ones."""
        pods = {pod.metadata.name: pod for pod in self._pods_of(plan.owner.metadata)}
        for name, pod in pods.items():
            ended = plan.is_deployment and pod.ended
            if (name not in plan.templates or ended) and not pod.metadata.terminating:
                self._delete(pod)
        requeue = self._replace_outdated(plan, pods)
        missing = plan.templates.keys() - pods.keys()
        if not missing:
            return requeue
        mounts = self._mounts(plan)
        if mounts is None:
            return requeue  # also requeued when the artifact changes
        hostnames = self._hostnames(mounts)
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

    def _replace_outdated(self, plan: _Plan, pods: Mapping[str, ConsumerPod]) -> float | None:
        """Report outdated Pods and delete a deployment's; return when to report them again.

        A Pod that serves is deleted only while all others do, so a model that does not start costs
        one replica.
        """
        kept = [
            pod for name, pod in sorted(pods.items()) if name in plan.templates and not pod.ended
        ]
        requeue = None
        for each in plan.volumes:
            artifact = self._informers.artifacts.get(
                each.artifact_name, plan.owner.metadata.namespace
            )
            if artifact is None or not (
                artifact.status.is_resolved and is_entitled(artifact.status)
            ):
                if len({pod.models[each.name] for pod in kept if each.name in pod.models}) > 1:
                    self._warn(plan.owner, _OTHER_MODEL, _MIXED.format(each.artifact_name))
                    requeue = _REMIND_SECONDS
                continue
            use = self._use(plan, each, artifact)
            outdated = [
                pod
                for pod in kept
                if has_other_model(pod.models, plan.templates[pod.metadata.name], use)
            ]
            if not outdated:
                continue
            requeue = _REMIND_SECONDS
            message = _REPLACING if plan.is_deployment else _KEEPING
            self._warn(plan.owner, _OTHER_MODEL, message.format(each.artifact_name))
            if plan.is_deployment:
                serving = sum(pod.ready and not pod.metadata.terminating for pod in kept)
                idle = [pod for pod in outdated if not (pod.ready or pod.metadata.terminating)]
                for pod in outdated[:1] if serving == len(plan.templates) else idle:
                    self._delete(pod)
        return requeue

    def _delete(self, pod: ConsumerPod) -> None:
        metadata = pod.metadata
        with suppress(NotFoundError, ConflictError):  # already deleted or replaced
            self._kube.delete(PODS, metadata.name, metadata.namespace, uid=metadata.uid)

    def _warn(self, owner: PodOwner, reason: str, message: str) -> None:
        self._events.record(owner.resource, owner.metadata, WARNING, reason, message)

    def _pods_of(self, owner: Metadata) -> Iterator[ConsumerPod]:
        for pod in self._informers.consumer_pods.items().values():
            if any(each.controller and each.uid == owner.uid for each in pod.metadata.owners):
                yield pod

    def _mounts(self, plan: _Plan) -> list[MountedArtifact] | None:
        """Return the artifacts that a new Pod uses, or None while one is missing or unresolved."""
        namespace = plan.owner.metadata.namespace
        found = []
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
            found.append(self._use(plan, each, artifact))
        return found

    def _use(self, plan: _Plan, volume: ModelVolume, artifact: ModelArtifact) -> MountedArtifact:
        """Return how a new Pod gets an artifact's files.

        Under Engine delivery, a ModelDeployment mounts nothing for a model hub's artifact, because
        the inference engine downloads the model itself.

        Rule: NS-MNT-01.
        """
        by_node = self._settings.values()[DELIVERY_MODE.name] == NODE_DELIVERY
        source = artifact.spec.source
        of_hub = isinstance(source, RemoteSource) and source.kind.is_model_hub
        by_engine = plan.is_deployment and of_hub and not by_node
        return MountedArtifact(volume.name, volume.mount_path, artifact, by_engine)

    def _hostnames(self, mounts: Sequence[MountedArtifact]) -> dict[str, list[str]]:
        """Return, by digest, the host names of nodes that hold each model, for node affinity."""
        informers = self._informers
        stores = informers.node_stores.items()
        copies = {key[1]: usable_copies(store) for key, store in stores.items()}
        with_driver = {key[1] for key, lists in informers.csi_nodes.items().items() if lists}
        labels = {key[1]: node.labels for key, node in informers.nodes.items().items()}
        hostnames = {}
        for mount in mounts:
            if mount.digest and is_entitled(mount.artifact.status):
                nodes = holders(mount.digest, copies, with_driver)
                named = [node for node in nodes if HOSTNAME in labels.get(node, {})]
                hostnames[mount.digest] = [labels[node][HOSTNAME] for node in named]
        return hostnames


def _plan(owner: PodOwner, consumer: ModelDeployment | Instance) -> _Plan:
    name = consumer.metadata.name
    if isinstance(consumer, Instance):
        templates = {name: consumer.template} if _has_containers(consumer.template) else {}
        return _Plan(owner, templates, consumer.volumes, is_deployment=False)
    templates = {
        bounded(f"{name}-{role.name}-{number}"): role.template
        for role in consumer.roles
        if _has_containers(role.template)
        for number in range(role.replicas)
    }
    volumes = []
    if consumer.artifact_name:
        volumes.append(ModelVolume(_VOLUME, consumer.mount_path, consumer.artifact_name))
    return _Plan(owner, templates, volumes, is_deployment=True)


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


def _resolution(artifact: ModelArtifact) -> tuple[object, ...]:
    """Return what Pods depend on in an artifact, and the message of its Resolved condition."""
    status = artifact.status
    resolved = find(status.conditions, RESOLVED)
    message = resolved.message if resolved else ""
    return artifact.metadata.uid, status.is_resolved, is_entitled(status), message


def _has_containers(template: Mapping[str, Any]) -> bool:
    return bool((template.get("spec") or {}).get("containers"))
