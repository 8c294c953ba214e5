"""Builds the pull Pod, which makes kubelet pull a Pod's images while that Pod waits for a model.

kubelet pulls a Pod's images only after its volumes are mounted, so the model download and the image
pull would run one after the other. The pull Pod has the same node, images and pull credentials, but
no volume, so its pull begins at once. Its command is deliberately not executable: no code from the
images runs, and the images stay on the node after the containers fail to start.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from gpustack_delivery.api_types.metadata import Metadata, OwnerReference
from gpustack_delivery.api_types.resources import PODS, Json
from gpustack_delivery.api_types.wire import present
from gpustack_delivery.decisions.pods.rendering import NO_SIDECAR, NOBODY, RESTRICTED
from gpustack_delivery.decisions.pods.status import words
from gpustack_delivery.decisions.pods.volumes import (
    VolumeAttributes,
    used_model_volumes,
    volumes_are_mounted,
)

PULL_EARLY_LABEL: Final = "worker.gpustack.ai/pull-early"
"""With the value `true`, a Pod asks to have its images pulled while its model downloads."""
PULL_POD_LABEL: Final = "worker.gpustack.ai/pull-pod"
_CONTAINER_PREFIX: Final = "image-"
# The fields that decide where and how an image is pulled. The priority is not copied, so that a
# pull Pod preempts nothing. Nor are the labels, so that no Service or queue treats it as a replica.
_COPIED: Final = (
    "nodeName",
    "tolerations",
    "imagePullSecrets",
    "serviceAccountName",
    "runtimeClassName",
)
_ANNOTATIONS: Final = NO_SIDECAR | {"cluster-autoscaler.kubernetes.io/safe-to-evict": "true"}
_STILL_PULLING: Final = frozenset({"", "ContainerCreating", "PodInitializing"})
_PAST_THE_PULL: Final = ("CreateContainer", "RunContainer")


@dataclass(frozen=True, slots=True)
class StartingPod:
    """A pending Pod that asks for a *pull Pod*, which pulls its images during the model download.

    `pull_spec` is the pull Pod's spec. It is None if a pull Pod would not help, for example because
    the Pod is not scheduled yet or its volumes are already mounted.
    """

    metadata: Metadata
    node: str
    volumes: tuple[VolumeAttributes, ...]
    pull_spec: Json | None

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read a Pod."""
        metadata = Metadata.from_wire(body)
        spec = body["spec"]
        node = spec.get("nodeName", "")
        containers = _containers(spec)
        pull_spec = None
        if node and containers and not metadata.terminating and not volumes_are_mounted(body):
            pull_spec = _pull_spec(spec, containers)
        return cls(metadata, node, tuple(used_model_volumes(body)), pull_spec)

    def pull_pod(self) -> Json:
        """Return the Pod that pre-pulls this Pod's images. Its fixed name prevents a second one."""
        own = self.metadata
        return {
            **PODS.type_meta,
            "metadata": {
                "name": f"{own.name[:230].rstrip('-.')}-pull-{own.uid[-8:].lstrip('-')}",
                "namespace": own.namespace,
                "labels": {PULL_POD_LABEL: "true"},
                "annotations": dict(_ANNOTATIONS),
                "ownerReferences": [own.as_controller(PODS)],
            },
            "spec": self.pull_spec,
        }


@dataclass(frozen=True, slots=True)
class PullPod:
    """A Pod that pre-pulls another's images; once `done`, `failure` says why one is missing."""

    metadata: Metadata
    owner: OwnerReference | None
    done: bool
    failure: str = ""

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read from a Pod's status whether its image pulls have ended, and why one has failed."""
        metadata = Metadata.from_wire(body)
        status = body.get("status") or {}
        owner = next((one for one in metadata.owners if one.kind == PODS.kind), None)
        if status.get("phase") == "Failed" and status.get("reason"):  # rejected or evicted
            return cls(metadata, owner, done=True, failure=words(status))
        states = [
            one.get("state") or {"waiting": {}}
            for one in status.get("containerStatuses") or ()
            if one["name"].startswith(_CONTAINER_PREFIX)
        ]
        waiting = [state["waiting"] for state in states if "waiting" in state]
        if not states or any(one.get("reason", "") in _STILL_PULLING for one in waiting):
            return cls(metadata, owner, done=False)
        for state in waiting:
            if not state["reason"].startswith(_PAST_THE_PULL):
                return cls(metadata, owner, done=True, failure=words(state))
        return cls(metadata, owner, done=True)


def _containers(spec: Mapping[str, Any]) -> list[Json]:
    """Return the first container of each image that kubelet may pull."""
    found: dict[str, Json] = {}
    for container in (*(spec.get("initContainers") or ()), *spec["containers"]):
        if container.get("imagePullPolicy") != "Never":
            found.setdefault(container["image"], container)
    return list(found.values())


def _user_id(spec: Mapping[str, Any], containers: list[Json]) -> int:
    """Return the UID to pre-pull images as: the waiting Pod's non-root user, or else `nobody`.

    A namespace may allow only certain UIDs.
    """
    for part in (*containers, spec):
        user: int | None = (part.get("securityContext") or {}).get("runAsUser")
        if user:
            return user
    return NOBODY


def _pull_spec(spec: Mapping[str, Any], containers: list[Json]) -> Json:
    return present({key: spec.get(key) for key in _COPIED}) | {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": _user_id(spec, containers),
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [_pulling(number, one) for number, one in enumerate(containers)],
    }


def _pulling(number: int, container: Json) -> Json:
    # Requests and limits are explicit, because a ResourceQuota may require them, and a LimitRange's
    # defaults would be larger.
    resources = {"cpu": "10m", "memory": "32Mi"}
    return present({"imagePullPolicy": container.get("imagePullPolicy")}) | {
        "name": f"{_CONTAINER_PREFIX}{number}",
        "image": container["image"],
        "command": ["/dev/null"],
        "securityContext": dict(RESTRICTED),
        "resources": {"requests": resources, "limits": resources | {"cpu": "100m"}},
    }
