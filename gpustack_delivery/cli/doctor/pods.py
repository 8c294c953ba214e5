"""Finds the Pods that cannot start or end because of a model volume, and groups them by cause.

A cause in the installation is a problem. One that the Pod's owner must correct is a warning.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from gpustack_delivery.cli.doctor.finding import Notice, Problem
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.decisions.health import is_stranded
from gpustack_delivery.decisions.messages import abbreviate, count
from gpustack_delivery.decisions.node.access import REFUSAL
from gpustack_delivery.decisions.node.reporting import is_stalled
from gpustack_delivery.decisions.pods.volumes import (
    VolumeAttributes,
    model_volumes,
    volumes_are_mounted,
)
from gpustack_delivery.decisions.readiness import never_mounts, refusal
from gpustack_delivery.errors import FailureReason
from gpustack_delivery.kube.objects import last_message, list_all
from gpustack_delivery.vocabulary.node_store import ModelEntry, ModelState
from gpustack_delivery.vocabulary.resources import DRIVER_NAME, EVENTS, PODS, Json
from gpustack_delivery.vocabulary.wire import optional_time

_GRACE_SECONDS: Final = 60.0
"""A new node has Pods before it has its plugin, and a first mount call may come too early."""
_BY_NAME: Final = "replace the Pods; a volume with artifactName alone survives restores"
_NO_PLUGIN: Final = (
    "let the plugin run there: check modelManager.nodeSelector, modelManager.tolerations and the "
    "plugin's Pod on that node"
)
_FAILURES: Final[Mapping[str, str]] = {
    FailureReason.ACCESS_DENIED: (
        "give the volume a nodePublishSecretRef whose token may read the repository"
    ),
    FailureReason.INSUFFICIENT_CAPACITY: (
        "see what fills the node with `gpustack-delivery models -A --by node`, and `Full cache` in "
        "docs/failures.md"
    ),
    FailureReason.INVALID_REQUEST: "correct the Setting that the line `nodes` names",
}
_ASK_THE_NODE: Final = (
    "run doctor in the plugin's Pod on that node, and read its log, which names the file"
)


@dataclass(frozen=True, slots=True)
class _Cause:
    """What keeps Pods from starting or ending; `ours` if the installation is at fault."""

    verb: str
    why: str
    remedy: str
    ours: bool = False


def check_pods(objects: ClusterObjects, now: float) -> Iterator[Problem | str]:
    """Yield a problem for each cause, or else how many Pods use models."""
    judge = _Judge(objects, now)
    stuck: dict[_Cause, list[str]] = {}
    total = 0
    for pod in list_all(objects.kube, PODS):
        ended = (pod.get("status") or {}).get("phase") in {"Succeeded", "Failed"}
        if ended and not pod["metadata"].get("deletionTimestamp"):
            continue
        total += any(model_volumes(pod))
        for cause in {judge.cause(pod, volume) for volume in model_volumes(pod)}:
            if cause is not None:
                name = f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
                node = f" on {pod['spec']['nodeName']}" if cause.ours else ""
                stuck.setdefault(cause, []).append(name + node)
    for cause, names in sorted(stuck.items(), key=lambda item: not item[0].ours):
        message = f"{count(len(names), 'Pod')} {cause.verb} ({abbreviate(names)}): {cause.why}"
        yield (Problem if cause.ours else Notice)(message, cause.remedy)
    if not stuck:
        yield f"{total} with model volumes, and none is stuck"


class _Judge:
    def __init__(self, objects: ClusterObjects, now: float) -> None:
        self._objects = objects
        self._now = now

    def cause(self, pod: Json, volume: VolumeAttributes) -> _Cause | None:
        metadata, node = pod["metadata"], pod["spec"].get("nodeName")
        no_plugin = bool(node) and node not in self._objects.registered
        if (due := optional_time(metadata.get("deletionTimestamp"))) is not None:
            late = no_plugin and self._now - due > _GRACE_SECONDS
            why = "no plugin is there to unmount the model"
            return _Cause("cannot end", why, _NO_PLUGIN, ours=True) if late else None
        artifact = self._objects.artifacts.get((metadata["namespace"], volume.artifact))
        mounted = volumes_are_mounted(pod) and not _lost_its_sandbox(pod)
        if refused := refusal(volume, artifact):
            verb = "will not come back after a reboot" if mounted else "cannot start"
            remedy = "see the ModelArtifact in that namespace, and the line `artifacts`"
            if never_mounts(volume, artifact) or (artifact is None and not volume.by_name):
                remedy = "correct the volume and replace the Pods" if volume.fault else _BY_NAME
            return _Cause(verb, refused, remedy)
        if mounted or not node or artifact is None:
            return None
        if is_stranded(artifact.status):
            why = "neither a hub nor a node has the model"
            return _Cause("cannot start", why, "see the line `artifacts`", ours=True)
        digest = artifact.status.digest
        return self._of_download(node, digest) or self._of_long_wait(pod, node, digest)

    def _of_long_wait(self, pod: Json, node: str, digest: str) -> _Cause | None:
        if self._now - _scheduled_at(pod) <= _GRACE_SECONDS:
            return None
        if node not in self._objects.registered:
            return _Cause("cannot start", "the node has no plugin", _NO_PLUGIN, ours=True)
        entry = self._entry(node, digest)
        return None if entry and entry.state is ModelState.DOWNLOADING else self._of_events(pod)

    def _entry(self, node: str, digest: str) -> ModelEntry | None:
        store = self._objects.stores.get(node)
        entries = store.status.models if store else ()
        return next((entry for entry in entries if entry.digest == digest), None)

    def _of_download(self, node: str, digest: str) -> _Cause | None:
        entry = self._entry(node, digest)
        if entry is None or node not in self._objects.registered:
            return None
        if entry.state is ModelState.FAILED:
            remedy = _FAILURES.get(entry.reason, _ASK_THE_NODE)
            ours = entry.reason != FailureReason.ACCESS_DENIED
            why = f"the download failed, {entry.reason}: {entry.message}"
            return _Cause("cannot start", why, remedy, ours)
        if is_stalled(self._objects.stores[node].status, digest):
            why = "the download has made no progress for five minutes"
            return _Cause("cannot start", why, _ASK_THE_NODE, ours=True)
        return None

    def _of_events(self, pod: Json) -> _Cause | None:
        """Take kubelet's word for what no object shows, such as a Secret that is missing."""
        message = last_message(self._failed_mounts.get(pod["metadata"]["uid"], ()))
        volumes = pod["spec"]["volumes"]
        names = [one["name"] for one in volumes if one.get("csi", {}).get("driver") == DRIVER_NAME]
        if "code = Aborted" in message or not any(f'volume "{one}"' in message for one in names):
            return None
        if "rpc error" not in message and "secret" in message.lower():
            why = message.rpartition(" : ")[2]
            return _Cause("cannot start", why, "create the Secret of nodePublishSecretRef")
        why = message.rpartition("desc = ")[2]
        if why.startswith("the ModelArtifact"):
            return None  # these rules hold by now; kubelet tries again within two minutes
        remedy = "look the message up under `Mount errors` in docs/failures.md"
        return _Cause("cannot start", why, remedy, ours=REFUSAL not in why)

    @cached_property
    def _failed_mounts(self) -> dict[str, list[Json]]:
        found: dict[str, list[Json]] = {}
        for event in list_all(self._objects.kube, EVENTS, field_selector="reason=FailedMount"):
            found.setdefault(event["involvedObject"].get("uid", ""), []).append(event)
        return found


def _conditions(pod: Json) -> dict[str, Json]:
    return {one["type"]: one for one in (pod.get("status") or {}).get("conditions") or ()}


def _lost_its_sandbox(pod: Json) -> bool:
    """After a reboot a Pod's phase is still Running while it waits for its volumes."""
    return _conditions(pod).get("PodReadyToStartContainers", {}).get("status") == "False"


def _scheduled_at(pod: Json) -> float:
    scheduled = _conditions(pod).get("PodScheduled", {}).get("lastTransitionTime")
    return optional_time(scheduled or pod["metadata"].get("creationTimestamp")) or 0.0
