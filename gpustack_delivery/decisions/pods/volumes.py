"""Reads the attributes of an inline volume, in either of its two forms.

The contract's form has `artifact`, `artifactUID` and `manifestDigest`. The second form has
`artifactName` and an optional `manifestDigest`, so it can be written before the artifact exists.

An unknown attribute is an error, except in a complete volume of the contract's form, where it
causes only a warning. A running Pod may have such a volume, and must be able to mount it again
after a reboot.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from difflib import get_close_matches
from typing import Any, Final

from gpustack_delivery.api_types.artifact import (
    ATTRIBUTE_ARTIFACT,
    ATTRIBUTE_DIGEST,
    ATTRIBUTE_UID,
)
from gpustack_delivery.api_types.manifest import is_digest
from gpustack_delivery.api_types.resources import DRIVER_NAME
from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.decisions.messages import abbreviate
from gpustack_delivery.decisions.pods.status import condition, phase

ATTRIBUTE_NAME: Final = "artifactName"
ATTRIBUTE_LAYOUT: Final = "layout"
_KNOWN: Final = {
    key.lower(): key
    for key in (
        ATTRIBUTE_NAME,
        ATTRIBUTE_ARTIFACT,
        ATTRIBUTE_UID,
        ATTRIBUTE_DIGEST,
        ATTRIBUTE_LAYOUT,
    )
}
_KUBELET_PREFIX: Final = "csi.storage.k8s.io/"


@dataclass(frozen=True, slots=True)
class VolumeAttributes:
    """The attributes of a volume, as the Pod's author wrote them.

    Args:
        artifact: the artifact's name, in either form.
        by_name: the volume has `artifactName`. It accepts any UID, and any digest unless it has
            one.
        problem: why a volume with these attributes can never be mounted, or None.
        ignored: a warning about unknown attributes that do not prevent the mount, or "".
        secret: the name in `nodePublishSecretRef`, if the volume was read from a Pod.
    """

    artifact: str
    uid: str = ""
    digest: str = ""
    layout: str = ""
    by_name: bool = False
    problem: str | None = None
    ignored: str = ""
    secret: str = ""


def read_attributes(attributes: Mapping[str, str]) -> VolumeAttributes:
    """Read a Pod's `volumeAttributes`, or the volume context that kubelet makes of them."""
    by_name = ATTRIBUTE_NAME in attributes
    unknown = _describe_unknown(attributes)
    complete = all(
        key in attributes for key in (ATTRIBUTE_ARTIFACT, ATTRIBUTE_UID, ATTRIBUTE_DIGEST)
    )
    artifact = attributes.get(ATTRIBUTE_ARTIFACT, "")
    problem = None
    ignored = ""
    if by_name:
        artifact = attributes[ATTRIBUTE_NAME]
        problem = unknown or _by_name_problem(attributes)
    elif complete:
        ignored = unknown
    else:
        problem = unknown
    return VolumeAttributes(
        artifact=artifact,
        uid=attributes.get(ATTRIBUTE_UID, ""),
        digest=attributes.get(ATTRIBUTE_DIGEST, ""),
        layout=attributes.get(ATTRIBUTE_LAYOUT, ""),
        by_name=by_name,
        problem=problem,
        ignored=ignored,
    )


def model_volumes(pod: Mapping[str, Any]) -> Iterator[VolumeAttributes]:
    """Yield the attributes of each volume of our driver in a Pod."""
    return _ours((pod.get("spec") or {}).get("volumes") or ())


def used_model_volumes(pod: Mapping[str, Any]) -> Iterator[VolumeAttributes]:
    """Yield the attributes of each volume of our driver that a container mounts.

    kubelet skips the others, so their models never reach the node. KServe leaves such a volume in
    its scheduler's Pod.
    """
    spec = pod.get("spec") or {}
    used = {
        mount.get("name")
        for kind in ("initContainers", "containers", "ephemeralContainers")
        for container in spec.get(kind) or ()
        for mount in container.get("volumeMounts") or ()
    }
    return _ours(volume for volume in spec.get("volumes") or () if volume.get("name") in used)


def model_volume_names(pod: Mapping[str, Any]) -> set[str]:
    """Return the names of a Pod's volumes that have our driver."""
    volumes = pod["spec"].get("volumes") or ()
    return {one["name"] for one in volumes if one.get("csi", {}).get("driver") == DRIVER_NAME}


def volumes_are_mounted(pod: Mapping[str, Any]) -> bool:
    """Return whether a Pod is running or has its sandbox, which kubelet creates after mounting."""
    has_sandbox = condition(pod, "PodReadyToStartContainers").get("status") == "True"
    return phase(pod) == "Running" or (phase(pod) == "Pending" and has_sandbox)


def _ours(volumes: Iterable[Mapping[str, Any]]) -> Iterator[VolumeAttributes]:
    for volume in volumes:
        source = volume.get("csi") or {}
        if source.get("driver") == DRIVER_NAME:
            attributes = read_attributes(source.get("volumeAttributes") or {})
            reference = source.get("nodePublishSecretRef") or {}
            yield replace(attributes, secret=reference.get("name", ""))


def _by_name_problem(attributes: Mapping[str, str]) -> str | None:
    for other in (ATTRIBUTE_ARTIFACT, ATTRIBUTE_UID):
        if other in attributes:
            return f"{ATTRIBUTE_NAME} replaces {other}, so leave that out"
    problem = object_name_problem(attributes[ATTRIBUTE_NAME])
    if problem:
        return f"{ATTRIBUTE_NAME} {problem}; the artifact must be in the Pod's own namespace"
    if ATTRIBUTE_DIGEST in attributes and not is_digest(attributes[ATTRIBUTE_DIGEST]):
        return f"{ATTRIBUTE_DIGEST} must be sha256: and 64 lowercase hex digits, or be left out"
    return None


def _describe_unknown(attributes: Mapping[str, str]) -> str:
    keys = sorted(
        key
        for key in attributes
        if key not in _KNOWN.values() and not key.startswith(_KUBELET_PREFIX)
    )
    return abbreviate([_with_advice(key[:63]) for key in keys], separator="; ", rest="; {} more")


def _with_advice(key: str) -> str:
    close = get_close_matches(key.lower(), _KNOWN, n=1)
    if "secret" in key.lower() or "token" in key.lower():
        advice = "name the Secret in the volume's nodePublishSecretRef"
    elif close:
        advice = f"did you mean {_KNOWN[close[0]]}?"
    else:
        advice = f"the attributes are {ATTRIBUTE_NAME}, {ATTRIBUTE_DIGEST} and {ATTRIBUTE_LAYOUT}"
    return f"{key!r} is unknown ({advice})"
