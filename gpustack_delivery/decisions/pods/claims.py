"""Lets a claim name refer to an artifact, for charts and operators that accept only a claim.

A name such as `model-artifact.NAME` refers to no real PersistentVolumeClaim. When a Pod is created,
a webhook replaces that volume with an inline CSI volume that has `artifactName`. The stored Pod is
therefore like any other, and only its template keeps the claim name.
"""

from collections.abc import Mapping
from typing import Any, Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.resources import DRIVER_NAME, Json
from gpustack_delivery.api_types.sources import CachedSource
from gpustack_delivery.api_types.wire import present
from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.decisions.authorization import HUB_CACHE
from gpustack_delivery.decisions.pods.volumes import (
    ATTRIBUTE_LAYOUT,
    ATTRIBUTE_NAME,
    VolumeAttributes,
)

PREFIXES: Final = {"model-artifact.": "", "model-artifact-hf.": HUB_CACHE}
"""The volume layout that each prefix of a claim name selects. The chart's webhook matches them."""


def claim_name(volume: Mapping[str, Any]) -> str | None:
    """Return the name of a volume's claim, None if it is of another type."""
    name = (volume.get("persistentVolumeClaim") or {}).get("claimName")
    return str(name) if name else None


def claimed(volume: Mapping[str, Any]) -> VolumeAttributes | None:
    """Return the attributes that a volume's claim name encodes, or None if it has no known prefix.

    The caller must still check that no real claim has this name.
    """
    name = claim_name(volume)
    for prefix, layout in PREFIXES.items():
        if name and name.startswith(prefix):
            artifact = name.removeprefix(prefix)
            problem = object_name_problem(artifact)
            if problem:
                problem = f"the ModelArtifact's name after {prefix} {problem}"
            return VolumeAttributes(artifact, layout=layout, by_name=True, problem=problem)
    return None


def inline_source(
    wanted: VolumeAttributes, artifact: ModelArtifact | None, namespace: str
) -> Json | str:
    """Return the `csi` source that replaces a claim, or the message with which to deny the Pod.

    The artifact need not be resolved yet, since the node waits for that. But it must exist: it
    names the Secret that the volume needs, and a Pod's volumes cannot be changed later.
    """
    name = wanted.artifact
    if artifact is None:
        return (
            f"there is no ModelArtifact {name} in the Pod's namespace {namespace}, and no claim "
            "of this name: create the artifact, and the Pod's controller will try again"
        )
    source = artifact.spec.source
    if not isinstance(source, CachedSource):
        return (
            f"the ModelArtifact {name} is a claim or an image: mount that itself; "
            f"`gpustack-delivery volume {name} -n {namespace}` prints the volume"
        )
    inline: Json = {
        "driver": DRIVER_NAME,
        # Always read-only, because under SELinux the runtime would relabel a writable volume.
        "readOnly": True,
        "volumeAttributes": present({ATTRIBUTE_NAME: name, ATTRIBUTE_LAYOUT: wanted.layout}),
    }
    if source.secret_name:
        inline["nodePublishSecretRef"] = {"name": source.secret_name}
    return inline
