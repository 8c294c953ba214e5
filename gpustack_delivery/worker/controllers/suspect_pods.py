"""Records an Event on a failing Pod whose model is mounted where the Hugging Face client writes.

`decisions.pods.client_home` says which Pods these are. Each further failure of the container
repeats the Event, so it does not expire during a crash loop.
"""

from gpustack_delivery.api_types.resources import PODS
from gpustack_delivery.kube.events import WARNING
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler


class SuspectPods(Reconciler):
    """Warns on failing Pods that mount a read-only model over the Hugging Face client's home.

    It watches only the Pods that the webhooks have labelled for such a mount.
    """

    def __init__(self, context: ControllerContext) -> None:
        super().__init__(context, "suspect-pods", threads=1)
        self._pods = self._informers.suspect_pods
        self._pods.subscribe(lambda key, _old, _new: self._controller.enqueue(key))

    def _reconcile(self, key: Key) -> None:
        namespace, name = key
        pod = self._pods.get(name, namespace)
        if pod is not None and pod.advice and not pod.metadata.terminating:
            self._events.record(PODS, pod.metadata, WARNING, "MountedAtClientHome", pod.advice)
