"""Decides whether an artifact, a prefetch or a Pod is ready, in progress, or failed for good."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import PurePosixPath
from typing import Any, Final

from gpustack_delivery.decisions.authorization import (
    AccessType,
    KubeletDirectory,
    MountRequest,
    authorize,
)
from gpustack_delivery.decisions.messages import count
from gpustack_delivery.decisions.pods.volumes import VolumeAttributes
from gpustack_delivery.errors import Refused, ResolutionReason
from gpustack_delivery.vocabulary import prefetch as prefetches
from gpustack_delivery.vocabulary.artifact import DEGRADED, RESOLVED, ModelArtifact
from gpustack_delivery.vocabulary.conditions import TRUE, Condition, find, holds

# Waiting does not help with these reasons: the spec is immutable, so only a change at the hub could
# clear them.
_FINAL_REASONS: Final = frozenset(
    {
        ResolutionReason.REVISION_NOT_FOUND,
        ResolutionReason.DIGEST_MISMATCH,
        ResolutionReason.EMPTY_MANIFEST,
        ResolutionReason.INVALID_MANIFEST,
        ResolutionReason.MANIFEST_TOO_LARGE,
    }
)
_ANY_KUBELET: Final = KubeletDirectory(PurePosixPath("/kubelet"), PurePosixPath("/kubelet"))


class Stage(Enum):
    """An object's readiness; HOPELESS means that waiting longer will not help."""

    WAITING = auto()
    READY = auto()
    HOPELESS = auto()


@dataclass(frozen=True, slots=True)
class Readiness:
    """A stage, and the reason for it in words."""

    stage: Stage
    text: str


def refusal(volume: VolumeAttributes, artifact: ModelArtifact | None) -> str:
    """Return the message with which a plugin would refuse a volume now, or "" if it would not."""
    request = MountRequest(
        volume_id="any",
        target="/kubelet/any",
        resolved_target="/kubelet/any",
        access=AccessType.MOUNT,
        ephemeral=True,
        pod_namespace="any",
        artifact=volume.artifact,
        artifact_uid=volume.uid,
        manifest_digest=volume.digest,
        layout=volume.layout,
        by_name=volume.by_name,
        attribute_fault=volume.fault,
    )
    try:
        authorize(request, _ANY_KUBELET, artifact)
    except Refused as refused:
        return str(refused)
    return ""


def never_mounts(volume: VolumeAttributes, artifact: ModelArtifact | None) -> bool:
    """Return whether a volume can never be mounted, so that the Pod has to be recreated.

    A Pod's volumes are immutable, and a recreated artifact never gets the old UID back.
    """
    other_uid = artifact is not None and artifact.metadata.uid != volume.uid
    return bool(volume.fault) or (not volume.by_name and (other_uid or not volume.uid))


def of_artifact(artifact: ModelArtifact, nodes: int = 0) -> Readiness:
    """Return an artifact's readiness.

    A resolved artifact is ready once `nodes` nodes have it. If `nodes` is 0, it is ready when no
    node is downloading it, unless every node that tried has failed.
    """
    status = artifact.status
    if not status.is_resolved:
        condition = find(status.conditions, RESOLVED)
        if condition is None:
            return Readiness(Stage.WAITING, "resolving")
        final = condition.reason in _FINAL_REASONS
        return Readiness(Stage.HOPELESS if final else Stage.WAITING, _words(condition))
    counts = status.nodes
    degraded = find(status.conditions, DEGRADED)
    if degraded is not None and degraded.status == TRUE and not counts.ready:
        return Readiness(Stage.WAITING, _words(degraded))
    parts = [f"ready on {count(counts.ready, 'node')}" if counts.ready else "on no node yet"]
    parts += [f"downloading on {counts.downloading}"] * bool(counts.downloading)
    parts += [f"failed on {counts.failed}"] * bool(counts.failed)
    settled = not counts.downloading and (counts.ready or not counts.failed)
    done = counts.ready >= nodes if nodes else settled
    return Readiness(Stage.READY if done else Stage.WAITING, f"resolved, {', '.join(parts)}")


def of_prefetch(prefetch: prefetches.ModelPrefetch) -> Readiness:
    """Return a prefetch's readiness: it is ready once it is Available under its current spec."""
    status = prefetch.status
    if status.observed_generation < prefetch.metadata.generation:
        return Readiness(Stage.WAITING, "the worker has not seen it yet")
    text = f"{status.ready_nodes} of {count(status.desired_nodes, 'node')} ready"
    if holds(status.conditions, prefetches.AVAILABLE):
        return Readiness(Stage.READY, text)
    for kind in (prefetches.DEGRADED, prefetches.LAPSED):
        if (condition := find(status.conditions, kind)) and condition.status == TRUE:
            return Readiness(Stage.WAITING, f"{text}; {_words(condition)}")
    progressing = find(status.conditions, prefetches.PROGRESSING)
    if progressing is not None and progressing.status != TRUE:
        text = f"{text}; {_words(progressing)}"
    return Readiness(Stage.WAITING, text)


def of_pod(pod: Mapping[str, Any]) -> Readiness:
    """Return a Pod's readiness from its status: it is ready once it is Ready or has succeeded."""
    status = pod.get("status") or {}
    node = pod["spec"].get("nodeName", "")
    conditions = {one["type"]: one for one in status.get("conditions") or ()}
    if status.get("phase") == "Failed":
        reason = status.get("message") or status.get("reason") or "see kubectl describe pod"
        return Readiness(Stage.HOPELESS, f"failed: {reason}")
    if status.get("phase") == "Succeeded":
        return Readiness(Stage.READY, f"succeeded on {node}")
    if conditions.get("Ready", {}).get("status") == TRUE:
        return Readiness(Stage.READY, f"ready on {node}")
    if not node:
        why = conditions.get("PodScheduled", {}).get("message")
        return Readiness(Stage.WAITING, f"not scheduled: {why}" if why else "not scheduled")
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    waiting = [(one.get("state") or {}).get("waiting") or {} for one in containers]
    running = "running but not ready" if status.get("phase") == "Running" else "starting"
    reason = next(filter(None, (one.get("reason") for one in waiting)), running)
    return Readiness(Stage.WAITING, f"{reason} on {node}")


def _words(condition: Condition) -> str:
    return ": ".join(filter(None, (condition.reason, condition.message)))
