"""Admission warnings for deleting a ModelArtifact that is still in use.

While a ModelDeployment or an Instance references the artifact, its finalizer keeps it and new Pods
can mount it. Pods that have already mounted it keep running in any case, until their node reboots.
The deletion is always allowed, even if a lookup fails.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from gpustack_delivery.api_types.artifact import FINALIZER
from gpustack_delivery.api_types.consumers import (
    INSTANCES,
    MODEL_DEPLOYMENTS,
    Instance,
    ModelDeployment,
)
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.prefetch import LABEL_PREFETCH
from gpustack_delivery.api_types.resources import PODS, Resource
from gpustack_delivery.decisions.messages import abbreviate
from gpustack_delivery.decisions.pods.volumes import used_model_volumes, volumes_are_mounted
from gpustack_delivery.errors import KubeError, NotFoundError
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.admission.lookups import LookupGroup, PendingResult

_CONSUMERS: Final[Mapping[Resource, type[ModelDeployment | Instance]]] = {
    MODEL_DEPLOYMENTS: ModelDeployment,
    INSTANCES: Instance,
}


def deletion_warnings(artifact: Metadata, lookups: LookupGroup) -> list[str]:
    """Return the warnings for deleting an artifact."""
    namespace, name = artifact.key

    def list_consumers(kube: Kube) -> list[str]:
        return sorted(consumers_of(kube, namespace, name))

    def list_pods(kube: Kube) -> list[str]:
        pods = list_all(kube, PODS, namespace)
        return sorted(pod["metadata"]["name"] for pod in pods if _has_mounted(pod, name))

    try:
        consumers = lookups.submit(list_consumers)
        pods = lookups.submit(list_pods)
    except KubeError:
        return []
    holding = _result_or_empty(consumers)
    mounting = _result_or_empty(pods)
    held = bool(holding) and FINALIZER in artifact.finalizers
    warnings = []
    if held:
        until = f"until it is no longer named by {abbreviate(holding, limit=5)}"
        warnings.append(f"{name} stays, and new Pods can mount it, {until}")
    if mounting:
        warning = f"still mounted by {abbreviate(mounting, limit=5)}: they keep running"
        if not held:
            warning += f" until a reboot, but new Pods cannot mount {name}"
        warnings.append(warning)
    return warnings


def consumers_of(kube: Kube, namespace: str, artifact: str) -> Iterator[str]:
    """Yield the kind and name of each ModelDeployment and Instance that references an artifact.

    Raises:
        KubeError: the API server is unreachable or denies the request.
    """
    for resource, kind in _CONSUMERS.items():
        try:
            for body in list_all(kube, resource, namespace):
                consumer = kind.from_wire(body)
                if artifact in consumer.artifact_names:
                    yield f"{resource.kind} {consumer.metadata.name}"
        except NotFoundError:
            continue  # the CRD is not installed


def _result_or_empty(result: PendingResult[list[str]]) -> list[str]:
    try:
        return result()
    except KubeError:
        return []


def _has_mounted(pod: Mapping[str, Any], artifact: str) -> bool:
    if LABEL_PREFETCH in (pod["metadata"].get("labels") or {}):
        return False
    if not volumes_are_mounted(pod):
        return False
    return any(volume.artifact == artifact for volume in used_model_volumes(pod))
