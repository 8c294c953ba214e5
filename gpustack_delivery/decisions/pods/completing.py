"""Completes a Pod's inline volumes that have `artifact`, but lack its UID or its digest.

Such a volume gets `artifactName` instead, and the artifact's Secret. It does not get the digest,
because the webhook cannot know who asks. A Pod with a wrong UID or digest is denied here, since a
Pod's volumes are immutable.

The result has no `artifact`, which makes the mutation idempotent. None of this is authorization:
the node does that at mount time.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from gpustack_delivery.api_types.artifact import (
    ATTRIBUTE_ARTIFACT,
    ATTRIBUTE_DIGEST,
    ATTRIBUTE_UID,
    RESOLVED,
    ModelArtifact,
)
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.api_types.resources import DRIVER_NAME, Json
from gpustack_delivery.api_types.sources import CachedSource
from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.decisions.admission import Denial
from gpustack_delivery.decisions.pods.volumes import ATTRIBUTE_NAME, read_attributes

_SECRET_REF: Final = "nodePublishSecretRef"  # noqa: S105 - a field's name


@dataclass(frozen=True, slots=True)
class IncompleteVolume:
    """An inline volume of ours that names an artifact and lacks its UID, its digest or both.

    `given` holds whichever of the two is set; `index` is the position in the Pod's volumes.
    """

    index: int
    artifact: str
    given: Mapping[str, str]
    has_secret: bool
    problem: str | None = None

    @property
    def path(self) -> str:
        """Return the JSON pointer of the volume's source."""
        return f"/spec/volumes/{self.index}/csi"

    @property
    def field(self) -> str:
        """Return the field of the volume's attributes, as messages name it."""
        return f"spec.volumes[{self.index}].csi.volumeAttributes"


def incomplete_volumes(pod: Mapping[str, Any]) -> tuple[IncompleteVolume, ...]:
    """Return a Pod's model volumes that have `artifact` but lack its UID or its digest."""
    found = []
    for index, volume in enumerate((pod.get("spec") or {}).get("volumes") or ()):
        source = volume.get("csi") or {}
        attributes = source.get("volumeAttributes") or {}
        given = {
            key: attributes[key] for key in (ATTRIBUTE_UID, ATTRIBUTE_DIGEST) if key in attributes
        }
        ours = source.get("driver") == DRIVER_NAME and ATTRIBUTE_ARTIFACT in attributes
        if ours and len(given) < 2:
            has_secret = source.get(_SECRET_REF) is not None
            name = attributes[ATTRIBUTE_ARTIFACT]
            problem = read_attributes(attributes).problem
            found.append(IncompleteVolume(index, name, given, has_secret, problem))
    return tuple(found)


def name_denial(volume: IncompleteVolume) -> Denial | None:
    """Return a denial if the artifact's name or another of the volume's attributes is invalid."""
    if volume.problem:
        return Denial(volume.field, volume.problem)
    problem = object_name_problem(volume.artifact)
    if not problem:
        return None
    message = f"{problem}; name a ModelArtifact of the Pod's own namespace, without the namespace"
    return Denial(f"{volume.field}.{ATTRIBUTE_ARTIFACT}", message)


def complete(
    volume: IncompleteVolume, artifact: ModelArtifact | None, namespace: str
) -> list[Json] | Denial:
    """Return the JSON patch that gives a volume `artifactName` and its Secret, or a denial.

    Args:
        volume: the volume; its artifact name is valid.
        artifact: the artifact of that name in the Pod's namespace, None when there is none.
        namespace: the Pod's namespace.
    """
    name = volume.artifact
    here = f"{volume.field}.{ATTRIBUTE_ARTIFACT}"
    if artifact is None:
        message = (
            f"there is no ModelArtifact {name} in the Pod's namespace {namespace}: create it "
            f"there, name an existing one, or let the Pod wait for it with {ATTRIBUTE_NAME}"
        )
        return Denial(here, message)
    source = artifact.spec.source
    resolved = artifact.status.resolved
    if not isinstance(source, CachedSource):
        message = (
            f"the ModelArtifact {name} is a claim or an image: mount that as a volume of its own; "
            f"`gpustack-delivery volume {name} -n {namespace}` prints it"
        )
        return Denial(here, message)
    if resolved is None or not artifact.status.is_resolved:
        message = (
            f"the ModelArtifact {name} is not resolved yet ({_state(artifact)}): create the Pod "
            "again once its condition Resolved is True"
        )
        return Denial(here, message)
    wanted = {ATTRIBUTE_UID: artifact.metadata.uid, ATTRIBUTE_DIGEST: resolved.manifest_digest}
    for key, value in volume.given.items():
        if value != wanted[key]:
            message = f"the ModelArtifact {name} has another {key}: leave it out"
            return Denial(f"{volume.field}.{key}", message)
    attributes = f"{volume.path}/volumeAttributes"
    patch: list[Json] = [
        {"op": "remove", "path": f"{attributes}/{ATTRIBUTE_ARTIFACT}"},
        {"op": "add", "path": f"{attributes}/{ATTRIBUTE_NAME}", "value": name},
    ]
    if ATTRIBUTE_UID in volume.given:
        patch.append({"op": "remove", "path": f"{attributes}/{ATTRIBUTE_UID}"})
    if source.secret_name and not volume.has_secret:
        named = {"name": source.secret_name}
        patch.append({"op": "add", "path": f"{volume.path}/{_SECRET_REF}", "value": named})
    return patch


def _state(artifact: ModelArtifact) -> str:
    """Return the reason of the Resolved condition; its message may hold untrusted text."""
    condition = find(artifact.status.conditions, RESOLVED)
    if condition and condition.reason:
        return condition.reason
    return "Resolving"
