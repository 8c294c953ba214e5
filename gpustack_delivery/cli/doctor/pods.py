"""Finds the Pods that are waiting for a model, have a damaged one, or cannot terminate.

Pods are selected by their symptom, so each one is reported even if its cause is unknown. If the
artifact or the node's status shows a cause, the finding names it. Otherwise it quotes the Pod's
newest Event. Pods with the same cause share one finding.

A cause in the installation is a problem, and one that the Pod's owner must correct is a warning. A
Pod that is making progress is `ok`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from gpustack_delivery.cli.doctor.finding import Notice, Problem, named
from gpustack_delivery.cli.doctor.objects import ClusterObjects, full_name
from gpustack_delivery.cli.doctor.uncreated import Uncreated
from gpustack_delivery.cli.other_volumes import OtherVolumes
from gpustack_delivery.cli.shell import Command, command
from gpustack_delivery.decisions.health import NodeState, is_stranded, judge_store
from gpustack_delivery.decisions.messages import count
from gpustack_delivery.decisions.node.reporting import is_stalled
from gpustack_delivery.decisions.pods.mount_events import MountEvent
from gpustack_delivery.decisions.pods.volumes import (
    VolumeAttributes,
    used_model_volumes,
    volumes_are_mounted,
)
from gpustack_delivery.decisions.readiness import never_mounts, refusal
from gpustack_delivery.errors import FailureReason
from gpustack_delivery.kube.objects import event_time, last_event, list_all
from gpustack_delivery.vocabulary.artifact import RESOLVED, ModelArtifact
from gpustack_delivery.vocabulary.conditions import find
from gpustack_delivery.vocabulary.node_store import MAX_MODELS, ModelEntry, ModelState
from gpustack_delivery.vocabulary.resources import DRIVER_NAME, PODS, Json
from gpustack_delivery.vocabulary.sources import HubSource
from gpustack_delivery.vocabulary.wire import optional_time

_GRACE_SECONDS: Final = 60.0
"""How long a Pod may take to start or terminate before that is reported.

A new node gets Pods before it has its plugin, and a first mount call may come too early.
"""
_RETRY_SECONDS: Final = 200.0
"""kubelet repeats a mount call within this time."""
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
        "see what fills the node with `models`, and `Full cache` in docs/troubleshooting.md"
    ),
    FailureReason.INVALID_REQUEST: "correct the Setting that the line `nodes` names",
}
_ASK_THE_NODE: Final = "check the node; its plugin's log names the file"


class _Step(Enum):
    """The command that goes with a remedy."""

    NONE = auto()
    DESCRIBE = auto()
    ASK_NODE = auto()
    DELETE = auto()


@dataclass(frozen=True, slots=True)
class _Cause:
    """What is wrong with a group of Pods, printed as "N Pods `verb`: `why`".

    `ours` is set if the installation is at fault. A cause without a remedy is reported as `ok`.
    """

    verb: str
    why: str
    remedy: str = ""
    ours: bool = False
    step: _Step = _Step.NONE


_DAMAGED: Final = _Cause(
    "cannot rely on the model",
    "the mounted files are damaged or gone",
    "recreate them, and they get intact files; a Pod's controller does so after",
    ours=True,
    step=_Step.DELETE,
)
_UNLISTED: Final = replace(_DAMAGED, why="the node no longer lists the model that is mounted")
_OUT_OF_REACH: Final = replace(  # a new Pod would not start there
    _DAMAGED,
    why="the node is not ready, and does not list the model that is mounted",
    remedy="see the line `nodes`, or move the Pods to another node",
    step=_Step.NONE,
)
_NOT_RELEASED: Final = _Cause(  # kubernetes/kubernetes#136591
    "cannot end",
    "kubelet has not released the volumes; it never does if their mount was refused after a reboot",
    "restart kubelet on the Pod's node; if that does not help, read its log and the plugin's",
    step=_Step.DESCRIBE,
)


def check_pods(objects: ClusterObjects, now: float) -> Iterator[Problem | str]:
    """Yield a result for each cause, the worst first, or else how many Pods use models."""
    judge, uncreated = _Judge(objects, now), Uncreated(objects, now)
    groups: dict[_Cause, list[Json]] = {}
    total = 0
    for pod in list_all(objects.kube, PODS):
        uncreated.saw(pod)
        if _has_ended(pod) and not pod["metadata"].get("deletionTimestamp"):
            continue
        total += any(used_model_volumes(pod))
        for cause in dict.fromkeys(judge.causes(pod)):
            groups.setdefault(cause, []).append(pod)
    for cause in sorted(groups, key=lambda one: (not one.ours, not one.remedy)):
        yield _line(objects, cause, groups[cause])
    refused = list(uncreated.check())
    yield from refused
    if not (groups or refused):
        yield f"{total} with model volumes, and all have them"


def _line(objects: ClusterObjects, cause: _Cause, pods: Sequence[Json]) -> Problem | str:
    names = [
        full_name(pod) + (f" on {pod['spec'].get('nodeName')}" if cause.ours else "")
        for pod in pods
    ]
    message = f"{count(len(pods), 'Pod')} {cause.verb} ({named(names)}): {cause.why}"
    if not cause.remedy:
        return message
    by_namespace: dict[str, list[str]] = {}
    for pod in pods:
        by_namespace.setdefault(pod["metadata"]["namespace"], []).append(pod["metadata"]["name"])
    commands: Sequence[Command] = ()
    if cause.step is _Step.DESCRIBE:
        first = pods[0]["metadata"]
        commands = [command("kubectl describe pod -n {} {}", first["namespace"], first["name"])]
    elif cause.step is _Step.ASK_NODE:
        commands = objects.ask_node(pods[0]["spec"]["nodeName"])
    elif cause.step is _Step.DELETE:
        commands = [
            command("kubectl delete pod -n {} {}", ns, of) for ns, of in by_namespace.items()
        ]
    return (Problem if cause.ours else Notice)(message, cause.remedy, *commands)


class _Judge:
    """Finds what is wrong with one Pod at a time."""

    def __init__(self, objects: ClusterObjects, now: float) -> None:
        self._objects = objects
        self._now = now
        self._others = OtherVolumes(objects.kube)

    def causes(self, pod: Json) -> list[_Cause]:
        """Return a Pod's causes; there is at least one if the Pod is waiting for a model."""
        volumes = list(used_model_volumes(pod))
        if (due := optional_time(pod["metadata"].get("deletionTimestamp"))) is not None:
            return [self._of_ending(pod)] if volumes and self._now - due > _GRACE_SECONDS else []
        if volumes_are_mounted(pod) and not _lost_its_sandbox(pod):
            return list(self._of_running(pod, volumes)) if volumes else []
        known = [_Cause("cannot start", one.why, one.remedy) for one in self._others.of(pod)]
        known += filter(None, (self._of_waiting(pod, volume) for volume in volumes))
        return known or ([self._of_events(pod, volumes)] if volumes else [])

    def _of_ending(self, pod: Json) -> _Cause:
        if finalizers := pod["metadata"].get("finalizers"):
            why = f"held by the finalizers {', '.join(finalizers)}"
            return _Cause(
                "cannot end", why, "check the controllers of those finalizers", step=_Step.DESCRIBE
            )
        if pod["spec"].get("nodeName") not in self._objects.registered:
            why = "no plugin is there to unmount the model"
            return _Cause("cannot end", why, _NO_PLUGIN, ours=True)
        # A Pod whose sandbox is gone waits only for its volumes. Its last mount error is no help.
        if _lost_its_sandbox(pod) or self._newest(pod).get("reason") == "FailedMount":
            return _NOT_RELEASED
        remedy = "check that the node is up, and read the logs of its kubelet and its plugin"
        return _Cause("cannot end", _words(self._newest(pod)), remedy, step=_Step.DESCRIBE)

    def _of_running(self, pod: Json, volumes: Sequence[VolumeAttributes]) -> Iterator[_Cause]:
        if cause := self._damage(pod, volumes):
            yield cause
        for volume in volumes:
            refused = self._of_refusal(pod, volume, "will not come back after a reboot")
            if cause := refused or self._of_missing_secret(pod, volume):
                yield cause

    def _of_missing_secret(self, pod: Json, volume: VolumeAttributes) -> _Cause | None:
        """Warn of a volume without its artifact's Secret, which only a download needs."""
        artifact = self._artifact(pod, volume)
        source = artifact.spec.source if artifact else None
        if volume.has_secret or not (isinstance(source, HubSource) and source.secret_name):
            return None
        return _Cause(
            "may not start on a node that lacks the model",
            f"the ModelArtifact {volume.artifact} has a Secret, but the volume names none",
            f"add nodePublishSecretRef: {{name: {source.secret_name}}} to the volume",
        )

    def _damage(self, pod: Json, volumes: Sequence[VolumeAttributes]) -> _Cause | None:
        """Return the cause if a running Pod's model is damaged or gone, and otherwise None.

        The best evidence is a ModelDamaged Event, which the plugin repeats while the mount lasts.
        Without one, check that the node's status still lists the model as Ready.
        """
        conditions = _conditions(pod)
        sandbox = conditions.get("PodReadyToStartContainers", {}).get("lastTransitionTime")
        mounted_at = optional_time(sandbox) or _scheduled_at(pod)
        told = self._objects.events("reason=ModelDamaged").get(pod["metadata"]["uid"], ())
        # An older Event is about a mount that a reboot has since replaced.
        if told and event_time(last_event(told)) >= mounted_at:
            return _DAMAGED
        node = pod["spec"].get("nodeName", "")
        store = self._objects.stores.get(node)
        state = judge_store(store).state if store else NodeState.NOT_REPORTING
        if not store or state is NodeState.NOT_REPORTING or len(store.status.models) >= MAX_MODELS:
            return None  # the node's list of models is missing, stale or truncated
        for volume in volumes if self._now - mounted_at > _GRACE_SECONDS else ():
            entry = self._entry(node, digest := self._digest_at(pod, volume, mounted_at))
            if digest and (entry is None or entry.state is not ModelState.READY):
                return _OUT_OF_REACH if state is NodeState.NOT_READY else _UNLISTED
        return None

    def _digest_at(self, pod: Json, volume: VolumeAttributes, time: float) -> str:
        """Return the digest that a volume referred to at a given time; "" if that is unknown."""
        if volume.digest or (artifact := self._artifact(pod, volume)) is None:
            return volume.digest
        return artifact.status.digest if _resolved_at(artifact) <= time else ""

    def _of_refusal(self, pod: Json, volume: VolumeAttributes, verb: str) -> _Cause | None:
        artifact = self._artifact(pod, volume)
        if not (refused := refusal(volume, artifact)):
            return None
        remedy = "see the line `artifacts`" if artifact else "create the ModelArtifact"
        if never_mounts(volume, artifact) or (artifact is None and not volume.by_name):
            remedy = "correct the volume and replace the Pods" if volume.fault else _BY_NAME
        return _Cause(verb, refused, remedy)

    def _of_waiting(self, pod: Json, volume: VolumeAttributes) -> _Cause | None:
        artifact, node = self._artifact(pod, volume), pod["spec"].get("nodeName")
        if (cause := self._of_refusal(pod, volume, "cannot start")) or not (artifact and node):
            return cause
        if is_stranded(artifact.status):
            why = "neither a hub nor a node has the model"
            return _Cause("cannot start", why, "see the line `artifacts`", ours=True)
        if node not in self._objects.registered:
            cause = _Cause("cannot start", "the node has no plugin", _NO_PLUGIN, ours=True)
            return None if self._is_new(pod) else cause
        return self._of_download(node, artifact.status.digest)

    def _of_download(self, node: str, digest: str) -> _Cause | None:
        entry = self._entry(node, digest)
        if entry and entry.state is ModelState.FAILED:
            why = f"the download failed, {entry.reason}: {entry.message}"
            ours = entry.reason != FailureReason.ACCESS_DENIED
            if remedy := _FAILURES.get(entry.reason):
                return _Cause("cannot start", why, remedy, ours)
            return _Cause("cannot start", why, _ASK_THE_NODE, ours, _Step.ASK_NODE)
        if entry and is_stalled(self._objects.stores[node].status, digest):
            why = "the download has made no progress for five minutes"
            return _Cause("cannot start", why, _ASK_THE_NODE, ours=True, step=_Step.ASK_NODE)
        return None

    def _of_events(self, pod: Json, volumes: Sequence[VolumeAttributes]) -> _Cause:
        """Judge a Pod by its newest Event, for causes that no status shows, such as no Secret."""
        event, node = self._newest(pod), pod["spec"].get("nodeName")
        if node and self._is_harmless(event, pod, volumes):
            if any(self._downloads(pod, volume) for volume in volumes):
                return _Cause("will start", "the model is being downloaded")
            if self._now - event_time(event) < _RETRY_SECONDS or event.get("reason") == "Pulling":
                return _Cause("will start", "waiting for kubelet, or for the image")
        if self._is_new(pod):
            return _Cause("may yet start", _words(event))
        if not node:
            why = _conditions(pod).get("PodScheduled", {}).get("message") or _words(event)
            return _Cause(
                "cannot start", why, "correct what prevents scheduling", step=_Step.DESCRIBE
            )
        return _of_event(pod, event)

    def _is_harmless(self, event: Json, pod: Json, volumes: Sequence[VolumeAttributes]) -> bool:
        """Say whether an Event is no warning, only reports progress, or predates a resolution."""
        if event.get("type") != "Warning" or MountEvent.of(event.get("message", "")).is_progress:
            return True
        resolved_at = (_resolved_at(self._artifact(pod, volume)) for volume in volumes)
        return event_time(event) <= max(resolved_at)

    def _downloads(self, pod: Json, volume: VolumeAttributes) -> bool:
        artifact = self._artifact(pod, volume)
        entry = artifact and self._entry(pod["spec"].get("nodeName", ""), artifact.status.digest)
        return bool(entry and entry.state is ModelState.DOWNLOADING)

    def _is_new(self, pod: Json) -> bool:
        return self._now - _scheduled_at(pod) <= _GRACE_SECONDS

    def _artifact(self, pod: Json, volume: VolumeAttributes) -> ModelArtifact | None:
        return self._objects.artifacts.get((pod["metadata"]["namespace"], volume.artifact))

    def _entry(self, node: str, digest: str) -> ModelEntry | None:
        store = self._objects.stores.get(node)
        entries = store.status.models if store else ()
        return next((entry for entry in entries if entry.digest == digest), None)

    def _newest(self, pod: Json) -> Json:
        metadata = pod["metadata"]
        events = self._objects.events("involvedObject.kind=Pod", metadata["namespace"])
        return last_event(events.get(metadata["uid"], ()))


def _of_event(pod: Json, event: Json) -> _Cause:
    said, volumes = MountEvent.of(event.get("message", "")), pod["spec"]["volumes"]
    names = [one["name"] for one in volumes if one.get("csi", {}).get("driver") == DRIVER_NAME]
    if said.volume not in names:
        remedy = "this is the Pod's newest Event; for details"
        return _Cause("cannot start", _words(event), remedy, step=_Step.DESCRIBE)
    if said.lacks_secret:
        return _Cause("cannot start", said.why, "create the Secret of nodePublishSecretRef")
    remedy = "look that up under `Mount errors` in docs/troubleshooting.md, and check the node"
    return _Cause("cannot start", said.why, remedy, not said.lacks_access, _Step.ASK_NODE)


def _resolved_at(artifact: ModelArtifact | None) -> float:
    resolved = find(artifact.status.conditions, RESOLVED) if artifact else None
    return (resolved.transition_time if resolved else None) or 0.0


def _words(event: Json) -> str:
    return f"{event.get('reason')}: {event.get('message')}" if event else "no Event says why"


def _has_ended(pod: Json) -> bool:
    return (pod.get("status") or {}).get("phase") in {"Succeeded", "Failed"}


def _conditions(pod: Json) -> dict[str, Json]:
    return {one["type"]: one for one in (pod.get("status") or {}).get("conditions") or ()}


def _lost_its_sandbox(pod: Json) -> bool:
    """Detect a rebooted node's Pod, whose phase is still Running while it waits for its volumes."""
    return _conditions(pod).get("PodReadyToStartContainers", {}).get("status") == "False"


def _scheduled_at(pod: Json) -> float:
    scheduled = _conditions(pod).get("PodScheduled", {}).get("lastTransitionTime")
    return optional_time(scheduled or pod["metadata"].get("creationTimestamp")) or 0.0
