"""Builds the Pods of ModelDeployments and Instances from their templates.

A remote artifact becomes the same inline volume that a user could write by hand, together with a
preference for the nodes that hold the model. A claim or an image is mounted directly, without the
node plugin.

A Pod with a remote artifact is labelled to have its images pulled during the download (see
`pulling`), unless its template sets that label itself. The rest of the template is left unchanged.
"""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

from gpustack_delivery.api_types.artifact import ClaimSource, ImageSource, ModelArtifact
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import PODS, Json, Resource
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.decisions.pods.preference import PREFERRED, prefer
from gpustack_delivery.decisions.pods.pulling import PULL_EARLY_LABEL
from gpustack_delivery.decisions.pods.rendering import volume

CONSUMER_LABEL: Final = "worker.gpustack.ai/consumer"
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
    """A resolved artifact that a Pod mounts, with the volume's name and the mount path."""

    name: str
    mount_path: str
    artifact: ModelArtifact

    @property
    def digest(self) -> str | None:
        """Return the digest that the node plugin delivers, None if it delivers nothing."""
        if isinstance(self.artifact.spec.source, RemoteSource):
            return self.artifact.status.digest
        return None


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

    A claim or an image is mounted directly. Only a remote source goes through the node plugin.

    Rule: NS-REQ-02.
    """
    match artifact.spec.source:
        case ClaimSource(claim_name=claim):
            return {"name": name, "persistentVolumeClaim": {"claimName": claim, "readOnly": True}}
        case ImageSource(reference=reference):
            return {"name": name, "image": {"reference": reference, "pullPolicy": "IfNotPresent"}}
    return volume(artifact, name)


def models_of(spec: Json) -> dict[str, str]:
    """Return, by volume name, a text that identifies the files that a Pod's spec mounts there."""
    containers = spec.get("containers") or [{}]
    paths = {one["name"]: one.get("subPath", "") for one in containers[0].get("volumeMounts") or ()}
    found = {}
    for one in spec.get("volumes") or ():
        match one:
            case {"csi": {"volumeAttributes": {"manifestDigest": digest}}}:
                found[one["name"]] = digest
            case {"persistentVolumeClaim": {"claimName": claim}}:
                found[one["name"]] = str(PurePosixPath(claim, paths.get(one["name"], "")))
            case {"image": {"reference": reference}}:
                found[one["name"]] = reference
    return found


def has_other_model(models: Mapping[str, str], use: MountedArtifact) -> bool:
    """Return whether a Pod with these `models_of` mounts other files than an artifact has now."""
    spec = {
        "volumes": [mounted(use.artifact, use.name)],
        "containers": [{"volumeMounts": [_mount(use)]}],
    }
    return use.name in models and models[use.name] != models_of(spec).get(use.name)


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
        uses: the artifacts to mount.
        hostnames: the hosts to prefer, by digest.
    """
    given = template.get("metadata") or {}
    annotations = given.get("annotations") or {}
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
            "annotations": dict(annotations),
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
