"""Recognizes a container that cannot start because it mounts a path that its model lacks.

A model is read-only, so neither kubelet nor the runtime can create a path in it, as they do in
other volumes. A `subPath` or a mount point that the model lacks therefore stops the container.
Both are recognized by the text of the error.
"""

import re
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.decisions.pods.status import containers_with_status, last_exit, waiting
from gpustack_delivery.decisions.pods.volumes import model_volume_names

NEVER_RAN: Final = frozenset({"StartError", "ContainerCannotRun"})  # containerd's, and Docker's
_NO_SUB_PATH: Final = re.compile(r'failed to create subPath directory for volumeMount "([^"]+)"')


class MissingPath(NamedTuple):
    """Which path a model lacks, and what to do about it."""

    why: str
    remedy: str


def first_missing_path(pod: Json) -> MissingPath | None:
    """Return the missing path that keeps one of a Pod's containers from running, or None."""
    for container, status in containers_with_status(pod):
        if "running" in (status.get("state") or {}):
            continue
        ended = last_exit(status)
        error = waiting(status).get("message", "")
        if ended.get("reason") in NEVER_RAN:  # otherwise the message is the program's own output
            error += f" {ended.get('message', '')}"
        found = missing_path(pod, container, error)
        if found:
            return found
    return None


def missing_path(pod: Json, container: Json, error: str) -> MissingPath | None:
    """Return the missing path that explains a container's error, or None."""
    name = container["name"]
    mounts = container.get("volumeMounts") or []
    models = [mount for mount in mounts if mount["name"] in model_volume_names(pod)]
    paths = _missing_sub_paths(models, error)
    if paths:
        return MissingPath(
            f"the model lacks the {' or the '.join(paths)} of the container {name}",
            "correct that path: it is relative to the top of the volume, and the artifact's "
            "patterns must select it",
        )
    path = _missing_mount_point(models, mounts, error)
    if path:
        return MissingPath(
            f"the container {name} mounts a volume at {path}, inside the read-only model, which "
            "has no such path",
            "mount it outside the model; inside, it can only replace a file or folder that exists",
        )
    return None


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


def _missing_mount_point(models: list[Json], mounts: list[Json], error: str) -> str | None:
    """Return the path inside a model that the runtime could not create, or None."""
    if "read-only file system" not in error.lower():
        return None
    roots = {PurePosixPath(model["mountPath"]) for model in models}
    paths = (PurePosixPath(mount["mountPath"]) for mount in mounts)
    inside = [str(path) for path in paths if not roots.isdisjoint(path.parents)]
    # One of these paths may be the beginning of another.
    return max((path for path in inside if path.lstrip("/") in error), key=len, default=None)
