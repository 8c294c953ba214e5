"""Finds the containers that cannot start for another reason than a missing volume."""

from typing import Final

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.api_types.wire import optional_time
from gpustack_delivery.cli.doctor.pods.diagnosis import CANNOT_START, Diagnosis, Step
from gpustack_delivery.cli.doctor.pods.facts import scheduled_at
from gpustack_delivery.decisions.pods.missing_paths import NEVER_RAN, missing_path
from gpustack_delivery.decisions.pods.status import (
    containers_with_status,
    has_ended,
    last_exit,
    waiting,
    words,
)

_STARTING: Final = frozenset({"", "ContainerCreating", "PodInitializing"})
_BACKING_OFF: Final = "CrashLoopBackOff"
_REJECTED: Final = "Pod was rejected"
_RECENT_SECONDS: Final = 900.0
"""How long an exit or a rejection counts as recent. kubelet's longest backoff is five minutes."""
KEEPS_FAILING: Final = "cannot keep running"


def diagnose_containers(pod: Json, now: float) -> Diagnosis | None:
    """Return the diagnosis of the first container that is failing, or None."""
    for container, status in containers_with_status(pod):
        if status.get("ready"):
            continue
        error = _start_error(pod, status, now)
        if error:
            return _of_start_error(pod, container, error)
        if not has_ended(pod) and _keeps_exiting(status, now):
            ended = last_exit(status)
            why = (
                f"the container {container['name']} keeps exiting, last with status "
                f"{ended.get('exitCode', 'unknown')} ({ended.get('reason', _BACKING_OFF)})"
            )
            return Diagnosis(KEEPS_FAILING, why, "read its log; for details", step=Step.DESCRIBE)
    return None


def diagnose_rejection(pod: Json, now: float) -> Diagnosis | None:
    """Return a diagnosis if kubelet recently rejected the Pod, as it does if a GPU is missing."""
    status = pod.get("status") or {}
    age = now - (optional_time(status.get("startTime")) or scheduled_at(pod))
    if not status.get("message", "").startswith(_REJECTED) or age > _RECENT_SECONDS:
        return None
    remedy = "kubelet does not try such a Pod again, so correct that for new ones; for details"
    return Diagnosis(CANNOT_START, words(status), remedy, step=Step.DESCRIBE)


def running_containers(pod: Json) -> list[str]:
    """Return the names of a Pod's containers that are running, including its init containers."""
    found = containers_with_status(pod)
    return [one["name"] for one, status in found if "running" in (status.get("state") or {})]


def _start_error(pod: Json, status: Json, now: float) -> str | None:
    """Return what Kubernetes says about a container whose program was never run, or None."""
    ended = last_exit(status)
    if has_ended(pod) and not _is_recent(ended, now):
        return None  # a Job keeps its failed Pods long after its template was corrected
    reason = waiting(status).get("reason", "")
    if reason not in {*_STARTING, _BACKING_OFF}:
        return words(waiting(status))
    has_failed = "terminated" in (status.get("state") or {}) or reason == _BACKING_OFF
    if has_failed and ended.get("reason") in NEVER_RAN:
        return words(ended)
    return None


def _keeps_exiting(status: Json, now: float) -> bool:
    """Detect a crash loop, also while the container is running between two crashes."""
    if waiting(status).get("reason") == _BACKING_OFF:
        return True
    ended = last_exit(status)
    # Unknown is the reason of a container that ended with its node.
    crashed = ended.get("exitCode", 0) != 0 and ended.get("reason") != "Unknown"
    return crashed and status.get("restartCount", 0) >= 2 and _is_recent(ended, now)


def _of_start_error(pod: Json, container: Json, error: str) -> Diagnosis:
    missing = missing_path(pod, container, error)
    if missing:
        return Diagnosis(CANNOT_START, missing.why, missing.remedy)
    why = f"Kubernetes says of the container {container['name']}: {error}"
    return Diagnosis(CANNOT_START, why, "correct that; for details", step=Step.DESCRIBE)


def _is_recent(ended: Json, now: float) -> bool:
    return now - (optional_time(ended.get("finishedAt")) or 0.0) <= _RECENT_SECONDS
