"""Pulls a Pod's images while its model downloads, by running a temporary "pull Pod" on its node.

`decisions.pods.pulling` explains pull Pods. A failure costs only the time that the pull Pod would
have saved, so it is reported as an Event on the waiting Pod and not retried. Only the leader's
memory records which Pods have had a pull Pod, so a new leader may create a second one.
"""

from contextlib import suppress

from gpustack_delivery.api_types.resources import PODS
from gpustack_delivery.decisions.health import mountable_models
from gpustack_delivery.decisions.pods.pulling import PullPod, StartingPod
from gpustack_delivery.decisions.pods.volumes import VolumeAttributes
from gpustack_delivery.errors import AlreadyExistsError, ForbiddenError, InvalidError, NotFoundError
from gpustack_delivery.kube.events import NORMAL, WARNING
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler


class PullPods(Reconciler):
    """Runs temporary Pods that pre-pull the images of Pods which wait for a model.

    Its keys are the waiting Pods.
    """

    def __init__(self, context: ControllerContext) -> None:
        super().__init__(context, "pull-pods", threads=4)
        self._served: dict[Key, str] = {}  # the UID of each pending Pod that has had a pull Pod
        self._informers.starting_pods.subscribe(
            lambda key, _old, _new: self._controller.enqueue(key)
        )
        self._informers.pull_pods.subscribe(self._pull_pod_changed)

    def _pull_pod_changed(self, key: Key, _old: PullPod | None, new: PullPod | None) -> None:
        if new is not None and new.owner is not None:
            self._controller.enqueue((key[0], new.owner.name))

    def _reconcile(self, key: Key) -> None:
        namespace, name = key
        pod = self._informers.starting_pods.get(name, namespace)
        if pod is None or pod.metadata.terminating:
            self._served.pop(key, None)
            pod = None
        for pull in self._informers.pull_pods.items().values():
            if pull.owner is None or (pull.metadata.namespace, pull.owner.name) != key:
                continue
            if pod is None or pull.owner.uid != pod.metadata.uid:
                self._delete(pull)
                continue
            self._served[key] = pod.metadata.uid
            # A pull Pod that is still pulling is kept even after the volume is mounted, because its
            # pull started earlier than the Pod's own.
            if pull.done and self._delete(pull):
                self._report(pod, pull.failure)
        if pod is not None and self._served.get(key) != pod.metadata.uid and self._gains(pod):
            self._create(pod)
            self._served[key] = pod.metadata.uid

    def _gains(self, pod: StartingPod) -> bool:
        """Return whether pre-pulling a Pod's images would help: its node still lacks a model."""
        if pod.pull_spec is None:
            return False
        store = self._informers.node_stores.get(pod.node)
        ready = {entry.digest for entry in mountable_models(store)} if store else set()
        return any(self._digest(pod, volume) not in ready for volume in pod.volumes)

    def _digest(self, pod: StartingPod, volume: VolumeAttributes) -> str | None:
        if volume.digest:
            return volume.digest
        artifact = self._informers.artifacts.get(volume.artifact, pod.metadata.namespace)
        return artifact.status.digest if artifact else None

    def _create(self, pod: StartingPod) -> None:
        try:
            with suppress(AlreadyExistsError):
                self._kube.create(PODS, pod.pull_pod(), pod.metadata.namespace)
        except (ForbiddenError, InvalidError) as refusal:
            self._report(pod, refusal.detail or str(refusal))

    def _delete(self, pull: PullPod) -> bool:
        """Delete an image-pulling Pod; return False if it is already terminating or gone."""
        own = pull.metadata
        if own.terminating:
            return False
        try:
            self._kube.delete(PODS, own.name, own.namespace, uid=own.uid)
        except NotFoundError:
            return False
        return True

    def _report(self, pod: StartingPod, failure: str) -> None:
        if failure:
            message = f"kubelet pulls the images after the mount instead of during it: {failure}"
            self._events.record(PODS, pod.metadata, WARNING, "EarlyPullFailed", message)
        else:
            message = "the Pod's images are on the node"
            self._events.record(PODS, pod.metadata, NORMAL, "PulledEarly", message)
