"""Finds containers that mount a model over the home folder of the Hugging Face client.

The client looks for models in `hub` below its home, finds none there, and cannot download into the
read-only volume. A Pod's spec does not show its image's variables or what its program loads, so the
spec only raises a suspicion. The webhooks label such a Pod, which spares the worker a watch of all
Pods, and the Pod gets an Event once the container has failed.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from gpustack_delivery.vocabulary.metadata import Metadata
from gpustack_delivery.vocabulary.resources import DRIVER_NAME

AT_HOME_LABEL: Final = "worker.gpustack.ai/mounted-at-hf-home"
# The API server may cut a warning after 256 characters.
_ADVICE: Final = (
    "Hugging Face's client finds no model mounted at its home, and cannot write there: mount "
    "model-artifact-hf.NAME (layout: HuggingFaceCache) at /models, and set HF_HUB_CACHE=/models "
    "and HF_HUB_OFFLINE=1 (docs/stacks.md#vllm)"
)
_CACHE_VARIABLES: Final = frozenset(
    {"HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "TRANSFORMERS_CACHE", "SENTENCE_TRANSFORMERS_HOME"}
)
_HOME_BELOW: Final = {"HF_HOME": "", "XDG_CACHE_HOME": "huggingface", "HOME": ".cache/huggingface"}
"""The client's home, relative to the first of these variables that is set."""
_ERROR_CODES: Final = range(1, 128)
"""Higher exit codes come from a signal, as when the container ran out of memory."""


@dataclass(frozen=True, slots=True)
class SuspectPod:
    """A Pod with `AT_HOME_LABEL`; `advice` is "" unless a suspected container is down."""

    metadata: Metadata
    advice: str

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read a stored Pod, which later webhooks may have corrected."""
        status = body.get("status") or {}
        failed = {
            one["name"]
            for key in ("initContainerStatuses", "containerStatuses")
            for one in status.get(key) or ()
            if _has_failed(one)
        }
        found = (advice for name, advice in suspects(body.get("spec") or {}) if name in failed)
        return cls(Metadata.from_wire(body), next(found, ""))


def suspects(spec: Mapping[str, Any], replaced: Collection[int] = ()) -> Iterator[tuple[str, str]]:
    """Yield the name of each container with a model at the client's home, and what to change.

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
        if any(
            mount.get("name") in models and _hides_home(container, _path(mount))
            for mount in container.get("volumeMounts") or ()
        ):
            name = container.get("name", "")
            yield name, f"container {name}: {_ADVICE}"


def _hides_home(container: Mapping[str, Any], path: str) -> bool:
    """Say whether a path is the client's home, and nothing suggests another way to the model."""
    variables = {one.get("name"): one.get("value") or "" for one in container.get("env") or ()}
    if container.get("envFrom") or not _CACHE_VARIABLES.isdisjoint(variables):
        return False
    words = [*(container.get("command") or ()), *(container.get("args") or ())]
    words += [value for name, value in variables.items() if name not in _HOME_BELOW]
    if any(mention in word for word in words for mention in (path, "HF_HOME", "HUB_CACHE")):
        return False
    if any(_path(mount).startswith(f"{path}/") for mount in container["volumeMounts"]):
        return False
    for name, below in _HOME_BELOW.items():
        if name in variables:
            return path == posixpath.normpath(posixpath.join(variables[name], below))
    return path.endswith("/.cache/huggingface")  # only the image knows the user's own home


def _path(mount: Mapping[str, Any]) -> str:
    return posixpath.normpath(str(mount.get("mountPath") or "/"))


def _has_failed(status: Mapping[str, Any]) -> bool:
    """Say whether a container has exited with an error, and does not run again yet."""
    state = status.get("state") or {}
    if "waiting" in state:
        state = status.get("lastState") or {}
    return (state.get("terminated") or {}).get("exitCode") in _ERROR_CODES
