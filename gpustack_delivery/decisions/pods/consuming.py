"""Builds the Pods of ModelDeployments and Instances from their templates.

A remote artifact becomes the same inline volume that a user could write by hand, together with a
preference for the nodes that hold the model. A claim or an image is mounted directly, without the
node plugin.

A Pod with a remote artifact is labelled to have its images pulled during the download (see
`pulling`), unless its template sets that label itself. An annotation records the Pod's models. The
rest of the template is left unchanged.
"""

import copy
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any, Final

import msgspec

from gpustack_delivery.api_types.artifact import (
    ATTRIBUTE_DIGEST,
    ClaimSource,
    ImageSource,
    ModelArtifact,
)
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import DRIVER_NAME, PODS, Json, Resource
from gpustack_delivery.api_types.sources import CachedSource
from gpustack_delivery.decisions.pods.preference import PREFERRED, prefer
from gpustack_delivery.decisions.pods.pulling import PULL_EARLY_LABEL
from gpustack_delivery.decisions.pods.rendering import volume

CONSUMER_LABEL: Final = "worker.gpustack.ai/consumer"
MODELS_ANNOTATION: Final = "worker.gpustack.ai/models"
_PARTS: Final[tuple[tuple[str, type], ...]] = (
    ("metadata", dict),
    ("metadata.labels", dict),
    ("metadata.annotations", dict),
    ("spec", dict),
    ("spec.volumes", list),
    ("spec.initContainers", list),
    ("spec.containers", list),
    ("spec.affinity", dict),
    ("spec.affinity.nodeAffinity", dict),
    (f"spec.affinity.nodeAffinity.{PREFERRED}", list),
)


@dataclass(frozen=True, slots=True)
class MountedArtifact:
    """A resolved artifact that a Pod uses, with the volume's name and the mount path.

    `by_engine` means that the Pod gets no volume, because its inference engine downloads the model.
    """

    name: str
    mount_path: str
    artifact: ModelArtifact
    by_engine: bool = False

    @property
    def digest(self) -> str | None:
        """Return the digest that the node plugin delivers, None if it delivers nothing."""
        if isinstance(self.artifact.spec.source, CachedSource) and not self.by_engine:
            return self.artifact.status.digest
        return None

    @property
    def identity(self) -> str:
        """Return a text that changes whenever the artifact stands for other files."""
        match self.artifact.spec.source:
            case ClaimSource(claim_name=claim, path=path):
                return str(PurePosixPath(claim, path))
            case ImageSource(reference=reference):
                return reference
        return self.artifact.status.digest or ""


@dataclass(frozen=True, slots=True)
class PodOwner:
    """The object that controls a Pod."""

    resource: Resource
    metadata: Metadata


def template_problem(template: Json) -> str | None:
    """Return which field of a template has the wrong type, or None.

    The CRD accepts any template, and the API server validates the Pod. This checks only what
    `render` relies on.
    """
    for path, form in _PARTS:
        part: object = template
        for step in path.split("."):
            part = part.get(step) if isinstance(part, dict) else None
        if part is not None and not isinstance(part, form):
            expected = "a list" if form is list else "an object"
            return f"template.{path} must be {expected}"
    spec = template.get("spec") or {}
    for name in ("volumes", "initContainers", "containers"):
        for index, item in enumerate(spec.get(name) or ()):
            where = f"template.spec.{name}[{index}]"
            if not isinstance(item, dict):
                return f"{where} must be an object"
            if not isinstance(item.get("volumeMounts") or [], list):
                return f"{where}.volumeMounts must be a list"
    return None


def mounted(artifact: ModelArtifact, name: str) -> Json:
    """Return the volume through which a Pod mounts an artifact.

    A claim or an image is mounted directly. Every other source goes through the node plugin.

    Rule: NS-REQ-02.
    """
    match artifact.spec.source:
        case ClaimSource(claim_name=claim):
            return {"name": name, "persistentVolumeClaim": {"claimName": claim, "readOnly": True}}
        case ImageSource(reference=reference):
            return {"name": name, "image": {"reference": reference, "pullPolicy": "IfNotPresent"}}
    return volume(artifact, name)


def models_of(pod: Mapping[str, Any]) -> dict[str, str]:
    """Return, by volume name, the `identity` of each model that a stored Pod was rendered with.

    Webhooks may change a Pod's spec, so `render` records them in an annotation. Of a Pod without
    it, only the digests in the plugin's volumes are certain.
    """
    annotations = (pod.get("metadata") or {}).get("annotations") or {}
    with suppress(KeyError, msgspec.DecodeError):
        return msgspec.json.decode(annotations[MODELS_ANNOTATION], type=dict[str, str])
    found = {}
    for one in (pod.get("spec") or {}).get("volumes") or ():
        source = one.get("csi") or {}
        digest = (source.get("volumeAttributes") or {}).get(ATTRIBUTE_DIGEST)
        if digest and source.get("driver") == DRIVER_NAME:
            found[one["name"]] = digest
    return found


def has_other_model(models: Mapping[str, str], template: Json, use: MountedArtifact) -> bool:
    """Return whether a Pod with these `models_of` uses other files than an artifact has now.

    If the template has a volume with the name of ours, no new Pod could mount the artifact.
    """
    declared = [one.get("name") for one in template["spec"].get("volumes") or ()]
    is_usable = use.by_engine or use.name not in declared
    return is_usable and models.get(use.name, use.identity) != use.identity


def render(
    owner: PodOwner,
    name: str,
    template: Json,
    uses: Sequence[MountedArtifact],
    hostnames: Mapping[str, Sequence[str]],
) -> Json:
    """Build a consumer's Pod from its template.

    The Pod gets its owner reference, one volume for each artifact, a mount of those volumes in
    every container, and a preference for the nodes that already have the models.

    Rule: NS-MNT-01.

    Args:
        owner: controls the Pod.
        name: the Pod's name.
        template: a Pod template without a `template_problem`.
        uses: the artifacts. One that the engine downloads is only named in the annotation.
        hostnames: the hosts to prefer, by digest.
    """
    given = template.get("metadata") or {}
    annotations = dict(given.get("annotations") or {})
    models = {use.name: use.identity for use in uses}
    annotations[MODELS_ANNOTATION] = msgspec.json.encode(models).decode()
    uses = [use for use in uses if not use.by_engine]
    spec = copy.deepcopy(template.get("spec") or {})
    spec["volumes"] = [
        *(spec.get("volumes") or ()),
        *(mounted(use.artifact, use.name) for use in uses),
    ]
    for container in (*(spec.get("initContainers") or ()), *(spec.get("containers") or ())):
        mounts = [_mount(use) for use in uses]
        container["volumeMounts"] = [*(container.get("volumeMounts") or ()), *mounts]
    digests = dict.fromkeys(use.digest for use in uses if use.digest)
    prefer(spec, given, (hostnames.get(digest, ()) for digest in digests), lightest=True)
    labels = {}
    if digests:
        labels[PULL_EARLY_LABEL] = "true"
    labels.update(given.get("labels") or {})
    labels[CONSUMER_LABEL] = owner.resource.plural
    return {
        **PODS.type_meta,
        "metadata": {
            "name": name,
            "namespace": owner.metadata.namespace,
            "labels": labels,
            "annotations": annotations,
            "ownerReferences": [owner.metadata.as_controller(owner.resource)],
        },
        "spec": spec,
    }


def _mount(use: MountedArtifact) -> Json:
    """Return a container's read-only mount of an artifact; a claim's path becomes `subPath`.

    Rule: NS-REQ-02.
    """
    source = use.artifact.spec.source
    mount: Json = {"name": use.name, "mountPath": use.mount_path, "readOnly": True}
    if isinstance(source, ClaimSource) and source.path:
        mount["subPath"] = source.path
    return mount
