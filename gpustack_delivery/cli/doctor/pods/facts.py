"""Reads the facts that several diagnoses need from a Pod and its artifacts."""

from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.api_types.wire import optional_time
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.decisions.pods.status import condition
from gpustack_delivery.decisions.pods.volumes import VolumeAttributes

GRACE_SECONDS: Final = 60.0
"""How long a Pod may take to start or terminate before that can be a problem.

A new node gets Pods before it has its plugin, and a first mount call may come too early.
"""
_SANDBOX: Final = "PodReadyToStartContainers"


def lost_its_sandbox(pod: Json) -> bool:
    """Return whether a Pod has no sandbox, as when it waits for its volumes after a reboot.

    Its phase may still be Running then.
    """
    return condition(pod, _SANDBOX).get("status") == "False"


def scheduled_at(pod: Json) -> float:
    """Return when a Pod was scheduled, or else created."""
    scheduled = condition(pod, "PodScheduled").get("lastTransitionTime")
    return optional_time(scheduled or pod["metadata"].get("creationTimestamp")) or 0.0


def mounted_at(pod: Json) -> float:
    """Return when kubelet finished mounting the volumes of a Pod that has them."""
    return optional_time(condition(pod, _SANDBOX).get("lastTransitionTime")) or scheduled_at(pod)


def artifact_of(
    objects: ClusterObjects, pod: Json, volume: VolumeAttributes
) -> ModelArtifact | None:
    """Return the ModelArtifact that a Pod's volume names, or None if it does not exist."""
    return objects.artifacts.get((pod["metadata"]["namespace"], volume.artifact))
