"""Records an Event on a Pod that fails with a model at the Hugging Face client's home.

`decisions.pods.client_home` says which Pods these are. Each further failure of the container
repeats the Event, so it does not expire during a crash loop.
"""

from __future__ import annotations

from gpustack_delivery.kube.controller import Controller, Observer
from gpustack_delivery.kube.events import WARNING, EventRecorder
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.ports import Clock
from gpustack_delivery.vocabulary.resources import PODS
from gpustack_delivery.worker.informers import Informers


class SuspectPods:
    """The controller of the Pods that the webhooks have labelled; its keys are those Pods."""

    def __init__(
        self, clock: Clock, observer: Observer, informers: Informers, events: EventRecorder
    ) -> None:
        self._pods = informers.suspect_pods
        self._events = events
        self._controller = Controller("suspect-pods", self._reconcile, clock, observer, threads=1)
        self._pods.subscribe(lambda key, _old, _new: self._controller.enqueue(key))

    def start(self) -> None:
        """Start reconciling; the informers must be synced."""
        self._controller.start()

    def stop(self) -> None:
        """Stop, and wait for running reconciles."""
        self._controller.stop()

    def _reconcile(self, key: Key) -> None:
        namespace, name = key
        pod = self._pods.get(name, namespace)
        if pod is not None and pod.advice and not pod.metadata.terminating:
            self._events.record(PODS, pod.metadata, WARNING, "MountedAtClientHome", pod.advice)
