"""Decides what is wrong with one Pod: first its node, then its volumes, then its containers."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, cached_property, partial
from typing import Final

from gpustack_delivery.api_types.artifact import (
    CREDENTIAL_MISSING,
    DEGRADED,
    ArtifactStatus,
    ModelArtifact,
)
from gpustack_delivery.api_types.conditions import find, holds
from gpustack_delivery.api_types.consumers import MODEL_DEPLOYMENTS, ModelDeployment
from gpustack_delivery.api_types.node_store import ModelState
from gpustack_delivery.api_types.resources import CLAIMS, SECRETS, Json, Resource
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.api_types.wire import optional_time
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.doctor.pods.containers import (
    KEEPS_FAILING,
    diagnose_containers,
    diagnose_rejection,
    running_containers,
)
from gpustack_delivery.cli.doctor.pods.damage import diagnose_damage
from gpustack_delivery.cli.doctor.pods.diagnosis import CANNOT_START, Diagnosis, Step
from gpustack_delivery.cli.doctor.pods.events import RETRY_SECONDS, most_relevant_event
from gpustack_delivery.cli.doctor.pods.facts import (
    GRACE_SECONDS,
    artifact_of,
    lost_its_sandbox,
    mounted_at,
    scheduled_at,
)
from gpustack_delivery.cli.doctor.workloads import RESTART_OUTDATED
from gpustack_delivery.cli.other_volumes import OtherVolumes
from gpustack_delivery.decisions.entitlement import REFUSAL_REMEDY
from gpustack_delivery.decisions.health import NO_PLUGIN, NODE_DOWN, is_stranded
from gpustack_delivery.decisions.node.reporting import NEVER_FITS, is_stalled
from gpustack_delivery.decisions.node.room import BLOCKED
from gpustack_delivery.decisions.pods.mount_events import MountEvent
from gpustack_delivery.decisions.pods.restarting import Obstacle, PodNeeds, Restarts
from gpustack_delivery.decisions.pods.status import condition, has_ended, phase
from gpustack_delivery.decisions.pods.volumes import (
    VolumeAttributes,
    model_volume_names,
    used_model_volumes,
    volumes_are_mounted,
)
from gpustack_delivery.decisions.readiness import (
    ends_by_itself,
    is_outdated_refusal,
    never_mounts,
    refusal,
)
from gpustack_delivery.errors import FailureReason, ForbiddenError
from gpustack_delivery.kube.objects import event_time, get_or_none, last_event
from gpustack_delivery.node.attempt_errors import SOURCE_FAILURES
from gpustack_delivery.worker.informers import SecretFacts

_KEEP_THEM: Final = "; keep the Pods until a new one has started, and postpone drains"
_ADD_REFERENCE: Final = "add nodePublishSecretRef: {{name: {}}} to the volume"
_CANNOT_RESTART: Final = "would not survive an eviction or a reboot"
_NO_PLUGIN: Final = (
    "let the plugin run there: check modelManager.nodeSelector, modelManager.tolerations and the "
    "plugin's Pod on that node"
)
_FAILURES: Final[Mapping[str, str]] = {
    FailureReason.ACCESS_DENIED: "act on that message",  # a web filter needs no token
    FailureReason.INSUFFICIENT_CAPACITY: (
        "see what fills the node with `models`, and `Full cache` in docs/troubleshooting.md"
    ),
    FailureReason.INVALID_REQUEST: "correct the Setting that the line `nodes` names",
}
_LARGER_DISK: Final = "give the cache a disk of that size, or keep the model to nodes that have one"
_ONE_AFTER_THE_OTHER: Final = (
    "Pods that each have only some of their models cannot start; keep one of them from this node, "
    "or give the cache a disk for all their models"
)
_UNRESOLVED: Final = "their ModelArtifact is not resolved"  # why is said once, for all its Pods
_SEE_THE_NODE: Final = "see the line `node conditions`"
_ASK_THE_NODE: Final = "check the node; its plugin's log names the file"
_NOT_RELEASED: Final = Diagnosis(  # kubernetes/kubernetes#136591
    "cannot end",
    "kubelet has not released the volumes, perhaps because their mount was refused after a reboot",
    "restart kubelet on the Pod's node, which leaves running Pods alone; if that does not help, "
    "read its log and the plugin's",
    step=Step.DESCRIBE,
)


class Judge:
    """Finds what is wrong with one Pod at a time."""

    def __init__(self, objects: ClusterObjects, now: float) -> None:
        self._objects = objects
        self._now = now
        self._others = OtherVolumes(objects.kube)

    @cached_property
    def _restarts(self) -> Restarts:
        objects = self._objects
        deployment = cache(partial(_deployment, objects))
        gone = cache(partial(_is_deleted, objects))
        empty = cache(partial(_is_empty, objects))
        return Restarts(objects.artifacts, deployment, gone, empty, objects.stores, objects.plugins)

    def diagnose(self, pod: Json) -> list[Diagnosis]:
        """Return what is wrong with a Pod, or why a Pod that uses a model is not running yet."""
        volumes = list(used_model_volumes(pod))
        due = optional_time(pod["metadata"].get("deletionTimestamp"))
        if due is None:
            return self._of_undeleted(pod, volumes)
        if volumes and self._now - due > GRACE_SECONDS:
            return [self._of_ending(pod)]
        return []

    def _of_undeleted(self, pod: Json, volumes: Sequence[VolumeAttributes]) -> list[Diagnosis]:
        is_mounted = volumes_are_mounted(pod) and not lost_its_sandbox(pod)
        if has_ended(pod):
            return self._of_ended(pod) if volumes else []
        if is_mounted and not volumes:
            return self._of_restart(pod)
        if volumes and pod["spec"].get("nodeName") in self._objects.down:
            # Nothing updates the Pod's status or its Events any more.
            verb = "may have stopped" if phase(pod) == "Running" else CANNOT_START
            return [_on_a_node_that_is_down(verb)]
        if is_mounted:
            return list(filter(None, self._of_mounted(pod, volumes)))
        return self._of_unmounted(pod, volumes)

    def _of_unmounted(self, pod: Json, volumes: Sequence[VolumeAttributes]) -> list[Diagnosis]:
        known = [Diagnosis(CANNOT_START, one.why, one.remedy) for one in self._others.of(pod)]
        known += filter(None, (self._of_waiting(pod, volume) for volume in volumes))
        if known or not volumes:
            return known
        # After a reboot, the containers' states are those from before it.
        failing = None
        if phase(pod) == "Pending":
            failing = diagnose_containers(pod, self._now)
        return [failing or self._of_events(pod, volumes, since=scheduled_at(pod))]

    def _node_first(self, pod: Json, symptom: Diagnosis) -> Diagnosis:
        """If the Pod's node is down or short of disk, name that as the symptom's likely cause."""
        trouble = self._objects.troubles.get(pod["spec"].get("nodeName", ""))
        if trouble:
            why = f"{trouble}; that may explain this: {symptom.why}"
            return Diagnosis(symptom.verb, why, _SEE_THE_NODE, ours=True)
        return symptom

    def _of_plugin(self, pod: Json, verb: str) -> Diagnosis | None:
        why = self._objects.plugin_outage(pod["spec"].get("nodeName", ""), self._now)
        if not why:
            return None
        if why == NO_PLUGIN:
            remedy = _NO_PLUGIN
        else:
            remedy = "see the lines `model-manager` and `nodes`"
        return self._node_first(pod, Diagnosis(verb, why, remedy, ours=True))

    def _of_ending(self, pod: Json) -> Diagnosis:
        if pod["spec"].get("nodeName") in self._objects.down:
            return _on_a_node_that_is_down("cannot end")
        finalizers = pod["metadata"].get("finalizers")
        if finalizers:
            why = f"held by the finalizers {', '.join(finalizers)}"
            remedy = "check the controllers of those finalizers"
            return Diagnosis("cannot end", why, remedy, step=Step.DESCRIBE)
        outage = self._of_plugin(pod, "cannot end")
        if outage:
            return outage
        # A Pod whose sandbox is gone waits only for its volumes. Its last mount error is no help.
        newest = last_event(self._events(pod))
        if lost_its_sandbox(pod) or newest.get("reason") == "FailedMount":
            return self._node_first(pod, _NOT_RELEASED)
        remedy = "read the logs of the node's kubelet and of its plugin"
        symptom = Diagnosis("cannot end", _words(newest), remedy, step=Step.DESCRIBE)
        return self._node_first(pod, symptom)

    def _of_ended(self, pod: Json) -> list[Diagnosis]:
        never_ran = diagnose_rejection(pod, self._now) or diagnose_containers(pod, self._now)
        return [never_ran] if never_ran else []

    def _of_mounted(
        self, pod: Json, volumes: Sequence[VolumeAttributes]
    ) -> Iterator[Diagnosis | None]:
        yield diagnose_damage(self._objects, pod, volumes, self._now)
        yield self._of_containers(pod, volumes)
        yield from self._of_restart(pod) or (self._of_doubt(pod, volume) for volume in volumes)

    def _of_containers(self, pod: Json, volumes: Sequence[VolumeAttributes]) -> Diagnosis | None:
        failing = diagnose_containers(pod, self._now)
        if failing:
            hints = self._objects.events("reason=MountedAtClientHome").get(pod["metadata"]["uid"])
            if hints and failing.verb == KEEPS_FAILING:
                return replace(failing, why=f"{failing.why}; {last_event(hints)['message']}")
            return failing
        if phase(pod) != "Pending":
            return None
        running = running_containers(pod)
        if running:
            return Diagnosis("may yet start", f"waiting for the container {running[-1]}")
        return self._of_events(pod, volumes, since=mounted_at(pod))

    def _of_restart(self, pod: Json) -> list[Diagnosis]:
        """Say what would keep a running Pod from being started again, here or elsewhere."""
        needs = PodNeeds.of(pod)
        if needs is None:
            return []
        found = []
        for cause, why, volume in self._restarts.hindrances(pod["metadata"]["namespace"], needs):
            artifact = artifact_of(self._objects, pod, volume) if volume else None
            if volume is None:
                remedy = "it goes with its last Pod, so copy the model to a new claim and artifact"
            elif cause in {Obstacle.SECRET_DELETED, Obstacle.SECRET_EMPTIED}:
                remedy = "restore it"
            elif cause is Obstacle.SECRET_OMITTED and artifact:
                remedy = _ADD_REFERENCE.format(artifact.secret_name)
            elif cause is Obstacle.DIGEST_UNTRUSTED:
                remedy = REFUSAL_REMEDY
            elif cause is Obstacle.NO_SOURCE and artifact and artifact.status.nodes.ready:
                remedy = "turn on peer sync, or import the model on other nodes"
            else:
                remedy = _remedy_for_refusal(volume, artifact)
            quotes_the_artifact = cause is Obstacle.ARTIFACT_REVOKED and volume in needs.volumes
            said = _UNRESOLVED if quotes_the_artifact else why
            found.append(Diagnosis(_CANNOT_RESTART, said, remedy + _KEEP_THEM, ours=True))
        return found

    def _of_doubt(self, pod: Json, volume: VolumeAttributes) -> Diagnosis | None:
        """Warn of an omitted Secret until the source has said whether it is needed."""
        artifact = artifact_of(self._objects, pod, volume)
        if volume.secret or not (artifact and artifact.secret_name):
            return None
        if find(artifact.status.conditions, CREDENTIAL_MISSING):
            return None
        return Diagnosis(
            "may not start on a node that lacks the model",
            f"the ModelArtifact {volume.artifact} has a Secret, but the volume names none",
            _ADD_REFERENCE.format(artifact.secret_name),
        )

    def _of_waiting(self, pod: Json, volume: VolumeAttributes) -> Diagnosis | None:
        artifact = artifact_of(self._objects, pod, volume)
        node = pod["spec"].get("nodeName")
        refused = refusal(volume, artifact)
        if refused:
            revoked = bool(artifact and artifact.status.digest and not artifact.status.is_resolved)
            if artifact and not (artifact.status.is_resolved or never_mounts(volume, artifact)):
                refused = _UNRESOLVED
            return Diagnosis(CANNOT_START, refused, _remedy_for_refusal(volume, artifact), revoked)
        if not (artifact and node):
            return None
        outage = self._of_plugin(pod, CANNOT_START)
        if outage and self._now - scheduled_at(pod) > GRACE_SECONDS:
            return outage
        if is_stranded(artifact.status):
            why = "neither the source nor a node has the model"
            return Diagnosis(CANNOT_START, why, "see the line `artifacts`", ours=True)
        return self._of_download(node, artifact.status)

    def _of_download(self, node: str, status: ArtifactStatus) -> Diagnosis | None:
        entry = self._objects.entry(node, status.digest)
        if entry and entry.state is ModelState.FAILED:
            if ends_by_itself(entry.message):
                return Diagnosis("will start", "unused models make room within ten minutes")
            why = f"the download failed, {entry.reason}: {entry.message}"
            ours = entry.reason != FailureReason.ACCESS_DENIED
            remedy = _LARGER_DISK if NEVER_FITS in entry.message else _FAILURES.get(entry.reason)
            if BLOCKED in entry.message:
                remedy = _ONE_AFTER_THE_OTHER
            if entry.reason in SOURCE_FAILURES and holds(status.conditions, DEGRADED):
                remedy = "the ModelArtifact fails at its source too; see the line `artifacts`"
            if remedy:
                return Diagnosis(CANNOT_START, why, remedy, ours)
            return Diagnosis(CANNOT_START, why, _ASK_THE_NODE, ours, Step.ASK_NODE)
        if entry and is_stalled(self._objects.stores[node].status, entry.digest):
            why = "the download has made no progress for five minutes"
            return Diagnosis(CANNOT_START, why, _ASK_THE_NODE, ours=True, step=Step.ASK_NODE)
        return None

    def _of_events(self, pod: Json, volumes: Sequence[VolumeAttributes], since: float) -> Diagnosis:
        """Diagnose a waiting Pod from its Events, which show causes such as a missing Secret.

        Args:
            since: when the Pod's present wait began.
        """
        event = most_relevant_event(pod, self._events(pod), self._now)
        node = pod["spec"].get("nodeName")
        harmless = self._is_harmless(event, pod, volumes)
        if node and harmless:
            if any(self._downloads(pod, volume) for volume in volumes):
                return Diagnosis("will start", "the model is being downloaded")
            if self._now - event_time(event) < RETRY_SECONDS or event.get("reason") == "Pulling":
                return Diagnosis("will start", "waiting for kubelet, or for the image")
        is_new = self._now - since <= GRACE_SECONDS
        scheduled = condition(pod, "PodScheduled")
        if is_new and harmless and scheduled.get("status") != "False":
            return Diagnosis("may yet start", _words(event))
        if not node:
            why = scheduled.get("message") or _words(event)
            remedy = "unless a node is being added or freed for it, correct that; for details"
            return Diagnosis(CANNOT_START, why, remedy, step=Step.DESCRIBE)
        found = self._node_first(pod, _quote(event) if harmless else _of_event(pod, event))
        if is_new and found.ours:
            remedy = "that may pass by itself, so look again in a minute"
            return Diagnosis(f"{CANNOT_START} yet", _words(event), remedy)
        return found

    def _is_harmless(self, event: Json, pod: Json, volumes: Sequence[VolumeAttributes]) -> bool:
        """Return whether a Pod's Event shows no current failure.

        That is true of a Normal Event, of a download's progress, and of a refused mount whose
        artifact has resolved since.
        """
        said = MountEvent.of(event.get("message", ""))
        if event.get("type") != "Warning" or said.is_progress:
            return True
        artifacts = [artifact_of(self._objects, pod, one) for one in volumes]
        return said.refuses_artifact and is_outdated_refusal(event_time(event), artifacts)

    def _downloads(self, pod: Json, volume: VolumeAttributes) -> bool:
        artifact = artifact_of(self._objects, pod, volume)
        if artifact is None:
            return False
        entry = self._objects.entry(pod["spec"].get("nodeName", ""), artifact.status.digest)
        return entry is not None and entry.state is ModelState.DOWNLOADING

    def _events(self, pod: Json) -> list[Json]:
        metadata = pod["metadata"]
        events = self._objects.events("involvedObject.kind=Pod", metadata["namespace"])
        return events.get(metadata["uid"], [])


def _deployment(objects: ClusterObjects, name: str, namespace: str) -> ModelDeployment | None:
    with suppress(ForbiddenError):
        body = get_or_none(objects.kube, MODEL_DEPLOYMENTS, name, namespace)
        return ModelDeployment.from_wire(body) if body else None
    return None


def _is_deleted(objects: ClusterObjects, kind: Resource, name: str, namespace: str) -> bool:
    with suppress(ForbiddenError):
        body = get_or_none(objects.kube, kind, name, namespace)
        return body is None or (kind == CLAIMS and "deletionTimestamp" in body["metadata"])
    return False


def _is_empty(objects: ClusterObjects, kind: SourceKind, name: str, namespace: str) -> bool:
    with suppress(ForbiddenError):
        body = get_or_none(objects.kube, SECRETS, name, namespace)
        return body is not None and SecretFacts.from_wire(body).is_empty_for(kind)
    return False


def _remedy_for_refusal(volume: VolumeAttributes, artifact: ModelArtifact | None) -> str:
    """Return the remedy for a refused volume."""
    by_name = (
        "give new Pods a volume that has artifactName in place of artifact and artifactUID, and "
        "the same other attributes"
    )
    if volume.problem:
        return "correct the volume for new Pods"
    if artifact is None:
        create = (
            "create the ModelArtifact, with an expectedDigest and a ModelGrant if its hub cannot "
            "be reached"
        )
        if volume.by_name:
            return create
        return f"{create}; it gets a new UID, so {by_name}"
    if never_mounts(volume, artifact):
        return by_name
    if artifact.status.is_resolved and refusal(volume, artifact):
        return "check that the volume names the intended artifact, and correct it for new Pods"
    return "see the lines `artifacts` and `hubs`"


def _of_event(pod: Json, event: Json) -> Diagnosis:
    """Diagnose a Pod from an Event, given that its volumes match their resolved artifacts."""
    said = MountEvent.of(event.get("message", ""))
    if said.volume not in model_volume_names(pod):
        return _quote(event)
    if said.lacks_secret:
        return Diagnosis(CANNOT_START, said.why, "create the Secret of nodePublishSecretRef")
    if said.refuses_artifact:
        why = f"the API server has a matching, resolved artifact, but the plugin says: {said.why}"
        return Diagnosis(CANNOT_START, why, RESTART_OUTDATED, ours=True, step=Step.RESTART)
    remedy = "look that up under `Mount errors` in docs/troubleshooting.md, and check the node"
    return Diagnosis(CANNOT_START, said.why, remedy, not said.lacks_access, Step.ASK_NODE)


def _quote(event: Json) -> Diagnosis:
    remedy = "this is what the Pod's Events say; for details"
    return Diagnosis(CANNOT_START, _words(event), remedy, step=Step.DESCRIBE)


def _on_a_node_that_is_down(verb: str) -> Diagnosis:
    return Diagnosis(verb, NODE_DOWN, _SEE_THE_NODE, ours=True)


def _words(event: Json) -> str:
    if event:
        return f"{event.get('reason')}: {event.get('message')}"
    return "no Event says why"
