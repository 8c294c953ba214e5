"""Finds containers that mount a model over the home folder of the Hugging Face client.

The client looks for models in `hub` below its home, finds none there, and cannot download into the
read-only volume. Nor can vLLM write its lock into a `--download-dir` there. A Pod's spec does not
show its image's variables or what its program loads, so the spec only raises a suspicion. The
webhooks label such a Pod, which spares the worker a watch of all Pods, and the Pod gets an Event
once the container has failed.
"""

import posixpath
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import DRIVER_NAME

AT_HOME_LABEL: Final = "worker.gpustack.ai/mounted-at-hf-home"
# The API server may cut a warning after 256 characters.
_ADVICE: Final = (
    "Hugging Face's client cannot write to a model at its home or --download-dir: mount "
    "model-artifact-hf.NAME (layout: HuggingFaceCache) at /models, and set HF_HUB_CACHE=/models "
    "and HF_HUB_OFFLINE=1 (docs/stacks.md#vllm)"
)
_HOME_BELOW: Final = {"HF_HOME": "", "XDG_CACHE_HOME": "huggingface", "HOME": ".cache/huggingface"}
"""The client's home, relative to the first of these variables that is set."""
_THROUGH_VARIABLE: Final = r"(?:~|\bHOME[)}]?)/\.cache|\b(?:HF|XDG_CACHE)_HOME"
"""How a command can refer to the client's home without spelling out its path."""
_DOWNLOAD_DIR: Final = re.compile(r"--download[-_]dir[\s=\\'\"]+([^\s'\";]+)")
_ERROR_CODES: Final = range(1, 129)
"""128 is a failed start, as when a second mount needs a folder inside the read-only model.

Higher exit codes come from a signal, as when the container ran out of memory.
"""


@dataclass(frozen=True, slots=True)
class SuspectPod:
    """A Pod that may mount a model over the Hugging Face client's home folder.

    `advice` says what to change once the container with that mount has failed, and is "" until
    then.
    """

    metadata: Metadata
    advice: str

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read a stored Pod. Its spec is checked again, as a later webhook may have changed it."""
        status = body.get("status") or {}
        failed = {
            one["name"]
            for key in ("initContainerStatuses", "containerStatuses")
            for one in status.get(key) or ()
            if _has_failed(one)
        }
        metadata = Metadata.from_wire(body)
        for name, advice in suspects(body.get("spec") or {}):
            if name in failed:
                return cls(metadata, advice)
        return cls(metadata, advice="")


def suspects(spec: Mapping[str, Any], replaced: Collection[int] = ()) -> Iterator[tuple[str, str]]:
    """Yield name and advice for each container that mounts a model over Hugging Face's home.

    Args:
        spec: a Pod's spec, which the API server may not have validated yet.
        replaced: the indexes of claims that are about to become model volumes.
    """
    models = {
        volume.get("name")
        for index, volume in enumerate(spec.get("volumes") or ())
        if index in replaced or (volume.get("csi") or {}).get("driver") == DRIVER_NAME
    }
    for container in (*(spec.get("initContainers") or ()), *(spec.get("containers") or ())):
        mounts = [one for one in container.get("volumeMounts") or () if one.get("name") in models]
        at_home = {one.get("name") for one in mounts if _hides_home(container, _path(one))}
        found = {one.get("name") for one in mounts if _is_named(container, _path(one))}
        if at_home - found:
            name = container.get("name", "")
            yield name, f"container {name}: {_ADVICE}"


def _hides_home(container: Mapping[str, Any], path: str) -> bool:
    """Say whether a path is at or above a container's `--download-dir`, or its client's home."""
    if any(f"{one}/".startswith(f"{path}/") for one in _DOWNLOAD_DIR.findall(_command(container))):
        return True
    variables = _variables(container)
    for name, below in _HOME_BELOW.items():
        if name in variables:
            home = posixpath.normpath(posixpath.join(variables[name], below))
            return f"{home}/".startswith(f"{path}/")
    # Only the image knows the user's own home.
    return path.endswith(("/.cache", "/.cache/huggingface"))


def _is_named(container: Mapping[str, Any], path: str) -> bool:
    """Say whether a container's command, variables or working folder mention a mount's path.

    The program may then find the model there. A mention of the Hugging Face client's folder `hub`
    below the path does not count, because no model is in it. Neither does `--download-dir`.
    """
    words = [_DOWNLOAD_DIR.sub("", _command(container))]
    words += [value for name, value in _variables(container).items() if name not in _HOME_BELOW]
    words.append(container.get("workingDir") or "")
    whole_path = rf"(?<![\w.]){re.escape(path)}(?![\w.-])"
    mention = rf"(?:{whole_path}|{_THROUGH_VARIABLE})(?![)}}]?(?:/huggingface)?/hub\b)"
    return any(re.search(mention, word) for word in words)


def _command(container: Mapping[str, Any]) -> str:
    return " ".join([*(container.get("command") or ()), *(container.get("args") or ())])


def _variables(container: Mapping[str, Any]) -> dict[str, str]:
    return {one.get("name"): one.get("value") or "" for one in container.get("env") or ()}


def _path(mount: Mapping[str, Any]) -> str:
    return posixpath.normpath(str(mount.get("mountPath") or "/"))


def _has_failed(status: Mapping[str, Any]) -> bool:
    """Say whether a container has exited with an error, and does not run again yet."""
    state = status.get("state") or {}
    if "waiting" in state:
        state = status.get("lastState") or {}
    return (state.get("terminated") or {}).get("exitCode") in _ERROR_CODES
