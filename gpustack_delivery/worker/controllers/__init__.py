"""The controllers that the leading worker runs, and what they have in common.

A controller subscribes to informers in its constructor, and enqueues the keys of the objects that a
change affects. Its threads then call `_reconcile` with each key, which reads the informers' caches,
asks a function in `decisions` what should be, and writes the difference to the API server.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

from gpustack_delivery.kube.controller import Controller, Observer
from gpustack_delivery.kube.events import EventRecorder
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.worker.informers import Informers
from gpustack_delivery.worker.settings import Settings


class SourceObserver(Observer, Protocol):
    """An observer that also counts source queries."""

    def source_queried(self, result: str) -> None:
        """Count a source query: `Answered`, or the reason why it failed."""


@dataclass(frozen=True, slots=True)
class ControllerContext:
    """What the controllers of one term of leadership share."""

    kube: Kube
    clock: Clock
    observer: SourceObserver
    informers: Informers
    settings: Settings
    events: EventRecorder


class Reconciler(ABC):
    """The base of a controller with one work queue.

    Args:
        name: the controller's name in metrics and logs.
        initial_keys: returns the keys to reconcile at the start, besides those that are enqueued.
    """

    def __init__(
        self,
        context: ControllerContext,
        name: str,
        *,
        threads: int,
        spare_threads: int = 0,
        initial_keys: Callable[[], Iterable[Key]] = tuple,
    ) -> None:
        self._initial_keys = initial_keys
        self._kube = context.kube
        self._clock = context.clock
        self._observer = context.observer
        self._informers = context.informers
        self._settings = context.settings
        self._events = context.events
        self._controller = Controller(
            name,
            self._reconcile,
            context.clock,
            context.observer,
            threads=threads,
            spare_threads=spare_threads,
        )

    def start(self) -> None:
        """Start reconciling; the informers must be synced."""
        self._controller.start(self._initial_keys())

    def stop(self) -> None:
        """Stop, and wait for running reconciles."""
        self._controller.stop()

    @abstractmethod
    def _reconcile(self, key: Key) -> float | None:
        """Reconcile one key, and return the seconds until it is due again, or None."""
