"""Finds the containers that cannot start for another reason than a missing volume.

A model is read-only, so neither kubelet nor the runtime can create a path in it, as they do in
other volumes. A `subPath` or a mount point that the model lacks therefore stops the container.
Both are recognized by the text of the error. Any other error is quoted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Final

from gpustack_delivery.cli.doctor.pods.diagnosis import CANNOT_START, Diagnosis, Step
from gpustack_delivery.cli.doctor.pods.facts import has_ended, model_volume_names, scheduled_at
from gpustack_delivery.vocabulary.resources import Json
from gpustack_delivery.vocabulary.wire import optional_time

_STARTING: Final = frozenset({"", "ContainerCreating", "PodInitializing"})
_BACKING_OFF: Final = "CrashLoopBackOff"
_NEVER_RAN: Final = frozenset({"StartError", "ContainerCannotRun"})  # containerd's, and Docker's
_REJECTED: Final = "Pod was rejected"
_NO_SUB_PATH: Final = re.compile(r'failed to create subPath directory for volumeMount "([^"]+)"')
_RECENT_SECONDS: Final = 900.0
"""How long an exit or a rejection counts as recent. kubelet's longest backoff is five minutes."""
KEEPS_FAILING: Final = "cannot keep running"


def diagnose_containers(pod: Json, now: float) -> Diagnosis | None:
    """Return the diagnosis of the first container that is failing, or None."""
    for container, status in _containers(pod):
        if status.get("ready"):
            continue
        error = _start_error(pod, status, now)
        if error:
            return _of_start_error(pod, container, error)
        if not has_ended(pod) and _keeps_exiting(status, now):
            ended = _last_exit(status)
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
    return Diagnosis(CANNOT_START, _words(status), remedy, step=Step.DESCRIBE)


def running_containers(pod: Json) -> list[str]:
    """Return the names of a Pod's containers that are running, including its init containers."""
    return [one["name"] for one, status in _containers(pod) if "running" in _state(status)]


def _containers(pod: Json) -> Iterator[tuple[Json, Json]]:
    """Yield each container that has a status, with that status, in the order of their start."""
    for kind in ("initContainer", "container"):
        listed = (pod.get("status") or {}).get(f"{kind}Statuses") or ()
        statuses = {one["name"]: one for one in listed}
        for container in pod["spec"].get(f"{kind}s") or ():
            if container["name"] in statuses:
                yield container, statuses[container["name"]]


def _start_error(pod: Json, status: Json, now: float) -> str:
    """Return what Kubernetes says about a container whose program was never run, or ""."""
    state = _state(status)
    ended = _last_exit(status)
    if has_ended(pod) and not _is_recent(ended, now):
        return ""  # a Job keeps its failed Pods long after its template was corrected
    waiting = state.get("waiting") or {}
    if waiting.get("reason", "") not in {*_STARTING, _BACKING_OFF}:
        return _words(waiting)
    has_failed = "terminated" in state or waiting.get("reason") == _BACKING_OFF
    if has_failed and ended.get("reason") in _NEVER_RAN:
        return _words(ended)
    return ""


def _keeps_exiting(status: Json, now: float) -> bool:
    """Detect a crash loop, also while the container is running between two crashes."""
    if (_state(status).get("waiting") or {}).get("reason") == _BACKING_OFF:
        return True
    ended = _last_exit(status)
    # Unknown is the reason of a container that ended with its node.
    crashed = ended.get("exitCode", 0) != 0 and ended.get("reason") != "Unknown"
    return crashed and status.get("restartCount", 0) >= 2 and _is_recent(ended, now)


def _of_start_error(pod: Json, container: Json, error: str) -> Diagnosis:
    name = container["name"]
    mounts = container.get("volumeMounts") or []
    models = [mount for mount in mounts if mount["name"] in model_volume_names(pod)]
    paths = _missing_sub_paths(models, error)
    if paths:
        return Diagnosis(
            CANNOT_START,
            f"the model lacks the {' or the '.join(paths)} of the container {name}",
            "correct that path: it is relative to the top of the volume, and the artifact's "
            "patterns must select it",
        )
    path = _missing_mount_point(models, mounts, error)
    if path:
        return Diagnosis(
            CANNOT_START,
            f"the container {name} mounts a volume at {path}, inside the read-only model, which "
            "has no such path",
            "mount it outside the model; inside, it can only replace a file or folder that exists",
        )
    why = f"Kubernetes says of the container {name}: {error}"
    return Diagnosis(CANNOT_START, why, "correct that; for details", step=Step.DESCRIBE)


def _missing_sub_paths(models: list[Json], error: str) -> list[str]:
    """Return the subPaths of the model volume for which kubelet could not create one.

    All are returned, because kubelet's error names only the volume.
    """
    found = _NO_SUB_PATH.search(error)
    return [
        f"{field} {mount[field]!r}"
        for mount in models
        for field in ("subPath", "subPathExpr")
        if found and mount["name"] == found[1] and mount.get(field)
    ]


def _missing_mount_point(models: list[Json], mounts: list[Json], error: str) -> str:
    """Return the path inside a model that the runtime could not create, or ""."""
    if "read-only file system" not in error.lower():
        return ""
    roots = {PurePosixPath(model["mountPath"]) for model in models}
    paths = (PurePosixPath(mount["mountPath"]) for mount in mounts)
    inside = [str(path) for path in paths if not roots.isdisjoint(path.parents)]
    # One of these paths may be the beginning of another.
    return max((path for path in inside if path.lstrip("/") in error), key=len, default="")


def _state(status: Json) -> Json:
    return status.get("state") or {}


def _last_exit(status: Json) -> Json:
    before: Json = status.get("lastState") or {}
    return _state(status).get("terminated") or before.get("terminated") or {}


def _is_recent(ended: Json, now: float) -> bool:
    return now - (optional_time(ended.get("finishedAt")) or 0.0) <= _RECENT_SECONDS


def _words(state: Json) -> str:
    return ": ".join(filter(None, (state.get("reason"), state.get("message"))))
