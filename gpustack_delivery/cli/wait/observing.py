"""Polls the state of the objects that `wait` is waiting for.

The caller needs only the permission to get those objects. The artifact, its `progress` subresource
and the Pod's Events add detail if the caller may read them.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import chain
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.api_types.resources import (
    EVENTS,
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    NODE_MODEL_STORES,
    PODS,
    Json,
    Resource,
)
from gpustack_delivery.api_types.wire import optional_time
from gpustack_delivery.cli.other_volumes import OtherVolumes
from gpustack_delivery.decisions.pods.missing_paths import first_missing_path
from gpustack_delivery.decisions.pods.mount_events import MountEvent
from gpustack_delivery.decisions.pods.volumes import (
    VolumeAttributes,
    used_model_volumes,
    volumes_are_mounted,
)
from gpustack_delivery.decisions.readiness import (
    Readiness,
    Stage,
    is_final_failure,
    is_final_refusal,
    is_never_cached,
    is_outdated_refusal,
    of_artifact,
    of_pod,
    of_prefetch,
    refusal,
)
from gpustack_delivery.errors import ForbiddenError, KubeError, UnreachableError
from gpustack_delivery.kube.objects import (
    event_time,
    events_by_object,
    get_artifact,
    get_or_none,
    last_event,
    last_message,
    list_all,
)
from gpustack_delivery.kube.responses import decode
from gpustack_delivery.ports import Kube

_KINDS: Final = {
    **dict.fromkeys(("artifact", "modelartifact", "mart"), MODEL_ARTIFACTS),
    **dict.fromkeys(("prefetch", "modelprefetch", "mpf"), MODEL_PREFETCHES),
    **dict.fromkeys(("pod", "po"), PODS),
}
WORDS: Final = {MODEL_ARTIFACTS: "artifact", MODEL_PREFETCHES: "prefetch", PODS: "pod"}
_OWNERS: Final = (
    Resource("apps", "v1", "replicasets", "ReplicaSet"),
    Resource("apps", "v1", "statefulsets", "StatefulSet"),
    Resource("apps", "v1", "daemonsets", "DaemonSet"),
    Resource("batch", "v1", "jobs", "Job"),
)
_PROGRESS_SECONDS: Final = 15.0
_POLLS_PER_NODE_LIST: Final = 15


def kind_named(word: str) -> Resource | None:
    """Return the kind that a word before a slash names, in any of kubectl's spellings."""
    kind = word.lower().partition(".")[0]  # `kubectl apply -o name` appends the group
    return _KINDS.get(kind) or _KINDS.get(kind.removesuffix("s").removesuffix("e"))


@dataclass(frozen=True, slots=True)
class NamedObject:
    """An artifact, prefetch or Pod that the user asked to wait for."""

    resource: Resource
    name: str

    def __str__(self) -> str:
        return f"{WORDS[self.resource]}/{self.name}"


@dataclass(frozen=True, slots=True)
class Observation:
    """An awaited object's state at one poll; `total_bytes` is 0 unless a download is running."""

    name: str
    stage: Stage
    text: str
    done_bytes: int = 0
    total_bytes: int = 0


class Poller:
    """Polls the state of the objects named on the command line, and of a selector's Pods."""

    def __init__(
        self,
        kube: Kube,
        namespace: str,
        objects: Sequence[NamedObject],
        selector: str,
        nodes: int,
        *,
        judge_prefetch: Callable[[ModelPrefetch], Readiness] = of_prefetch,
    ) -> None:
        self._kube = kube
        self._namespace = namespace
        self._objects = dict.fromkeys(objects)
        self._selector = selector
        self._nodes = nodes
        self._judge_prefetch = judge_prefetch
        self._existed: set[NamedObject] = set()
        self._last: list[Observation] = []
        self._polls = 0
        self._others = OtherVolumes(kube)
        self._final_failure = cache(self._read_final_failure)
        self._stores = cache(self._read_stores)
        # Many Pods name one artifact; it is read once a poll.
        self._artifact = cache(partial(get_artifact, kube, namespace=namespace))
        self._progress = cache(self._read_progress)
        self._warnings = cache(self._read_warnings)

    def observe(self) -> list[Observation]:
        """Return each object's state. After the first poll, an API outage counts as waiting.

        Raises:
            KubeError: the first poll failed, or a request is refused.
        """
        self._polls += 1
        if not self._polls % _POLLS_PER_NODE_LIST:
            self._final_failure.cache_clear()
        self._stores.cache_clear()
        self._artifact.cache_clear()
        self._progress.cache_clear()
        self._warnings.cache_clear()
        self._others.forget_claims()
        try:
            self._last = [*map(self._named, self._objects), *self._selected()]
        except KubeError as error:
            passing = isinstance(error, UnreachableError) or error.code == 429 or error.code >= 500
            if not (self._last and passing):
                raise KubeError(error.detail or str(error)) from None
            return [replace(one, stage=Stage.WAITING, text=str(error)) for one in self._last]
        return self._last

    def _named(self, named: NamedObject) -> Observation:
        name = str(named)
        body = get_or_none(self._kube, named.resource, named.name, self._namespace)
        if body is None and named in self._existed:
            return Observation(name, Stage.FAILED, "it was deleted")
        if body is None:
            return Observation(name, Stage.WAITING, f"not in the namespace {self._namespace} yet")
        self._existed.add(named)
        if named.resource == PODS:
            return self._pod(body)
        if named.resource == MODEL_ARTIFACTS:
            state = self._of_artifact(ModelArtifact.from_wire(body))
            return self._measured(name, state, [named.name])
        prefetch = ModelPrefetch.from_wire(body)
        state = self._judge_prefetch(prefetch)
        artifact = prefetch.spec.artifact_name
        with suppress(ForbiddenError):
            if state.stage is Stage.WAITING:
                state = self._unresolved(artifact) or state
        return self._measured(name, state, [artifact])

    def _of_artifact(self, artifact: ModelArtifact) -> Readiness:
        """Return an artifact's readiness; it fails if every node that tried has failed for good."""
        if self._nodes and is_never_cached(artifact):
            return Readiness(Stage.FAILED, "it is a claim or an image, which nodes do not cache")
        state = of_artifact(artifact, self._nodes)
        counts = artifact.status.nodes
        if state.stage is not Stage.WAITING or counts.ready or counts.downloading:
            return state
        why = counts.failed and self._final_failure(artifact.status.digest, counts.failed)
        return Readiness(Stage.FAILED, f"{state.text}: {why}") if why else state

    def _read_stores(self) -> list[NodeModelStore]:
        return list(map(NodeModelStore.from_wire, list_all(self._kube, NODE_MODEL_STORES)))

    def _read_final_failure(self, digest: str | None, _failed: int) -> str | None:
        """Return why no node can get a model: all that tried cannot, and none has a larger disk.

        The list of nodes is large, so it is read only for a new count and every few polls: a node's
        failure can become final while the count stays.
        """
        with suppress(ForbiddenError):
            stores = self._stores()
            messages = [message for one in stores for message in _messages(one, {digest})]
            if messages and all(map(is_final_failure, messages)):
                largest = max(one.status.capacity.total_bytes for one in stores)
                tried = (one for one in stores if _messages(one, {digest}))
                if any(one.status.capacity.total_bytes == largest for one in tried):
                    return messages[0]
        return None

    def _has_recovered(self, pod: Json, artifacts: Sequence[ModelArtifact | None]) -> bool:
        """Return whether a final failure in a Pod's Event has ended, as when a disk was freed.

        The Event stays the newest for minutes. A caller who may not read the node's status can only
        tell from the artifacts' counts.
        """
        statuses = [one.status for one in artifacts if one]
        with suppress(ForbiddenError):
            if body := get_or_none(self._kube, NODE_MODEL_STORES, pod["spec"]["nodeName"]):
                said = _messages(NodeModelStore.from_wire(body), {one.digest for one in statuses})
                return bool(said) and not any(map(is_final_failure, said))
        counts = [one.nodes for one in statuses]
        return any(one.downloading for one in counts) and not any(one.failed for one in counts)

    def _selected(self) -> list[Observation]:
        """Observe the matching Pods, except terminating ones and failed ones that have an owner."""
        if not self._selector:
            return []
        pods = []
        for pod in list_all(self._kube, PODS, self._namespace, label_selector=self._selector):
            if pod["metadata"].get("deletionTimestamp"):
                continue
            if pod["metadata"].get("ownerReferences") and of_pod(pod).stage is Stage.FAILED:
                continue
            pods.append(pod)
        if pods:
            newest = max(pods, key=_created_at)
            return [self._selected_pod(pod, newest) for pod in pods]
        text = f"no Pod in the namespace {self._namespace} matches yet"
        text = "; ".join(filter(None, (text, self._refused_creation())))
        return [Observation(self._selector, Stage.WAITING, text)]

    def _refused_creation(self) -> str | None:
        """Return why a workload that matches the selector could not create a Pod, or None."""
        listed = partial(list_all, self._kube, namespace=self._namespace)
        with suppress(ForbiddenError):
            events = list(listed(EVENTS, field_selector="reason=FailedCreate"))
            kinds = {event["involvedObject"].get("kind") for event in events}
            owners = (
                listed(one, label_selector=self._selector) for one in _OWNERS if one.kind in kinds
            )
            uids = {owner["metadata"]["uid"] for owner in chain.from_iterable(owners)}
            return last_message(one for one in events if one["involvedObject"].get("uid") in uids)
        return None

    def _selected_pod(self, pod: Json, newest: Json) -> Observation:
        """Observe a Pod. A rollout that corrects a failure keeps it until a newer one is ready."""
        seen = self._pod(pod)
        is_older = _created_at(pod) < _created_at(newest) and pod["metadata"].get("ownerReferences")
        is_a_twin = _revision(pod) and _revision(pod) == _revision(newest)
        if is_older and not is_a_twin and seen.stage is Stage.FAILED:
            return replace(seen, stage=Stage.WAITING)
        return seen

    def _pod(self, pod: Json) -> Observation:
        name = f"pod/{pod['metadata']['name']}"
        missing = first_missing_path(pod)
        if missing:
            return Observation(name, Stage.FAILED, f"{missing.why}; {missing.remedy}")
        state = of_pod(pod)
        if state.stage is not Stage.WAITING or volumes_are_mounted(pod):
            return Observation(name, state.stage, state.text)
        return self._unmounted(name, pod, state)

    def _unmounted(self, name: str, pod: Json, state: Readiness) -> Observation:
        unmountable = next(self._others.of(pod), None)
        if unmountable:
            stage = Stage.FAILED if unmountable.final else Stage.WAITING
            return Observation(name, stage, f"{unmountable.why}; {unmountable.remedy}")
        volumes = list(used_model_volumes(pod))
        matching: list[ModelArtifact | None] = []
        with suppress(ForbiddenError):
            obstacle = next(filter(None, map(self._obstacle, volumes)), None)
            if obstacle:
                return Observation(name, obstacle.stage, obstacle.text)
            matching = [self._artifact(volume.artifact) for volume in volumes]
        seen = self._measured(name, state, [volume.artifact for volume in volumes])
        event = self._last_warning(pod)
        warning = MountEvent.of(event.get("message", ""))
        is_outdated = warning.refuses_artifact and is_outdated_refusal(event_time(event), matching)
        if warning.why and not (warning.is_progress or is_outdated):
            if not is_final_failure(warning.why):
                return replace(seen, text=warning.why)
            if not self._has_recovered(pod, matching):
                return replace(seen, stage=Stage.FAILED, text=warning.why)
        node = pod["spec"].get("nodeName")
        if seen.total_bytes and node:
            return replace(seen, text=f"downloading to {node}")
        return seen

    def _obstacle(self, volume: VolumeAttributes) -> Readiness | None:
        if volume.problem or not volume.artifact:
            artifact = None
        else:
            artifact = self._artifact(volume.artifact)
        refused = refusal(volume, artifact)
        if not refused:
            return None
        if is_final_refusal(volume, artifact):
            return Readiness(Stage.FAILED, refused)
        return self._unresolved(volume.artifact) or Readiness(Stage.WAITING, refused)

    def _unresolved(self, name: str) -> Readiness | None:
        """Return why an artifact that a Pod or prefetch needs is not resolved; None if it is."""
        artifact = self._artifact(name)
        if artifact is None:
            return Readiness(Stage.WAITING, f"there is no artifact {name} yet")
        if artifact.status.is_resolved:
            return None
        state = of_artifact(artifact)
        return Readiness(state.stage, f"artifact {name}: {state.text}")

    def _last_warning(self, pod: Json) -> Json:
        """Return the Pod's last warning Event, or `{}`."""
        uid = pod["metadata"]["uid"]
        # The API server reads all of a namespace's Events for each list, so many Pods share one.
        alone = not self._selector and len(self._objects) == 1
        about = f"involvedObject.uid={uid}" if alone else "involvedObject.kind=Pod"
        return last_event(self._warnings(about).get(uid, ()))

    def _read_warnings(self, about: str) -> dict[str, list[Json]]:
        about += ",type=Warning,reason!=FailedScheduling"
        with suppress(ForbiddenError):
            events = list_all(self._kube, EVENTS, self._namespace, field_selector=about)
            return events_by_object(events)
        return {}

    def _measured(self, name: str, state: Readiness, artifacts: Sequence[str]) -> Observation:
        """Return an object's state, with its artifacts' download progress if it is waiting."""
        if state.stage is not Stage.WAITING:
            return Observation(name, state.stage, state.text)
        readings = [self._progress(artifact) for artifact in set(artifacts)]
        done = sum(done_bytes for done_bytes, _ in readings)
        total = sum(total_bytes for _, total_bytes in readings)
        return Observation(name, state.stage, state.text, done, total)

    def _read_progress(self, name: str) -> tuple[int, int]:
        """Return an artifact's downloaded bytes, averaged over downloading nodes, and its size.

        Both are 0 if no node is downloading. Without the public API's `progress` subresource, they
        come from the artifact's status, which is coarser.
        """
        path = replace(MODEL_ARTIFACTS, version="v1").path(self._namespace, name, "progress")
        with suppress(KubeError):
            body = decode(self._kube.get_raw(path, timeout_seconds=_PROGRESS_SECONDS)) or {}
            nodes = body.get("downloading", 0)
            if nodes:
                return (body["downloadingBytes"] // nodes, body["sizeBytes"])
            return (0, 0)
        with suppress(ForbiddenError):
            artifact = self._artifact(name)
            if artifact and artifact.status.resolved and artifact.status.nodes.downloading:
                size = artifact.status.resolved.size_bytes
                return size * (artifact.status.nodes.downloading_percent or 0) // 100, size
        return 0, 0


def _messages(store: NodeModelStore, digests: set[str | None]) -> list[str]:
    return [one.message for one in store.status.models.possibly_stale if one.digest in digests]


def _revision(pod: Json) -> str | None:
    """Return the hash by which a Deployment, StatefulSet or DaemonSet marks a Pod's template."""
    labels: dict[str, str] = pod["metadata"].get("labels") or {}
    return labels.get("pod-template-hash") or labels.get("controller-revision-hash")


def _created_at(pod: Json) -> float:
    return optional_time(pod["metadata"].get("creationTimestamp")) or 0.0
