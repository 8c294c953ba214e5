"""The pull Pod, which has kubelet pull a Pod's images while that Pod waits for its model.

kubelet pulls only after a Pod's volumes are mounted. The pull Pod has the same node, images and
pull credentials, but no volume, so its pull begins at once. Its command cannot be executed: no code
of the images runs, and a container that failed to start leaves its image on the node.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from gpustack_delivery.decisions.pods.volumes import (
    VolumeAttributes,
    model_volumes,
    volumes_are_mounted,
)
from gpustack_delivery.vocabulary.metadata import Metadata, OwnerReference
from gpustack_delivery.vocabulary.resources import PODS, Json
from gpustack_delivery.vocabulary.wire import present

PULL_EARLY_LABEL: Final = "worker.gpustack.ai/pull-early"
"""With the value `true`, a Pod asks for a pull Pod."""
PULL_POD_LABEL: Final = "worker.gpustack.ai/pull-pod"
_CONTAINER_PREFIX: Final = "image-"
_NOBODY: Final = 65534
# What decides where and how an image is pulled. The priority is left out, so that a pull Pod
# displaces nothing, and so are the labels, so that no Service or queue takes it for a replica.
_COPIED: Final = (
    "nodeName",
    "tolerations",
    "imagePullSecrets",
    "serviceAccountName",
    "runtimeClassName",
)
_ANNOTATIONS: Final = {
    "sidecar.istio.io/inject": "false",
    "linkerd.io/inject": "disabled",
    "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
}
_STILL_PULLING: Final = frozenset({"", "ContainerCreating", "PodInitializing"})
_PAST_THE_PULL: Final = ("CreateContainer", "RunContainer")


@dataclass(frozen=True, slots=True)
class StartingPod:
    """A pending Pod that asks for a pull Pod; `pull_spec` is None if one would gain nothing."""

    metadata: Metadata
    node: str
    volumes: tuple[VolumeAttributes, ...]
    pull_spec: Json | None

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read a Pod."""
        metadata, spec = Metadata.from_wire(body), body["spec"]
        node, containers = spec.get("nodeName", ""), _containers(spec)
        waits = node and containers and not (metadata.terminating or volumes_are_mounted(body))
        pull_spec = _pull_spec(spec, containers) if waits else None
        return cls(metadata, node, tuple(model_volumes(body)), pull_spec)

    def pull_pod(self) -> Json:
        """Return the pull Pod. Its name derives from the UID, so there is at most one."""
        own = self.metadata
        owner = OwnerReference(PODS.api_version, PODS.kind, own.name, own.uid, controller=True)
        return {
            "apiVersion": PODS.api_version,
            "kind": PODS.kind,
            "metadata": {
                "name": f"{own.name[:230].rstrip('-.')}-pull-{own.uid[-8:].lstrip('-')}",
                "namespace": own.namespace,
                "labels": {PULL_POD_LABEL: "true"},
                "annotations": dict(_ANNOTATIONS),
                "ownerReferences": [owner.to_wire()],
            },
            "spec": self.pull_spec,
        }


@dataclass(frozen=True, slots=True)
class PullPod:
    """An existing pull Pod; once it is `done`, `failure` says why an image is missing."""

    metadata: Metadata
    owner: OwnerReference | None
    done: bool
    failure: str = ""

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self:
        """Read a Pod that has our label."""
        metadata, status = Metadata.from_wire(body), body.get("status") or {}
        owner = next((one for one in metadata.owners if one.kind == PODS.kind), None)
        if status.get("phase") == "Failed" and status.get("reason"):  # rejected or evicted
            return cls(metadata, owner, done=True, failure=_because(status))
        states = [
            one.get("state") or {"waiting": {}}
            for one in status.get("containerStatuses") or ()
            if one["name"].startswith(_CONTAINER_PREFIX)
        ]
        waiting = [state["waiting"] for state in states if "waiting" in state]
        if not states or any(one.get("reason", "") in _STILL_PULLING for one in waiting):
            return cls(metadata, owner, done=False)
        failures = (
            _because(one) for one in waiting if not one["reason"].startswith(_PAST_THE_PULL)
        )
        return cls(metadata, owner, done=True, failure=next(failures, ""))


def _because(state: Mapping[str, Any]) -> str:
    return ": ".join(filter(None, (state["reason"], state.get("message"))))


def _containers(spec: Mapping[str, Any]) -> list[Json]:
    """Return the first container of each image that kubelet may pull."""
    found: dict[str, Json] = {}
    for container in (*(spec.get("initContainers") or ()), *spec["containers"]):
        if container.get("imagePullPolicy") != "Never":
            found.setdefault(container["image"], container)
    return list(found.values())


def _pull_spec(spec: Mapping[str, Any], containers: list[Json]) -> Json:
    # A namespace may allow only some user IDs, and the waiting Pod's is one of them.
    users = ((one.get("securityContext") or {}).get("runAsUser") for one in (*containers, spec))
    return present({key: spec.get(key) for key in _COPIED}) | {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": next(filter(None, users), _NOBODY),
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [_pulling(number, one) for number, one in enumerate(containers)],
    }


def _pulling(number: int, container: Json) -> Json:
    # Explicit, because a ResourceQuota may require both, and a LimitRange would give it more.
    resources = {"cpu": "10m", "memory": "32Mi"}
    return present({"imagePullPolicy": container.get("imagePullPolicy")}) | {
        "name": f"{_CONTAINER_PREFIX}{number}",
        "image": container["image"],
        "command": ["/dev/null"],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
        },
        "resources": {"requests": resources, "limits": resources | {"cpu": "100m"}},
    }
