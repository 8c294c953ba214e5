"""One term of leadership: informers first, and controllers once each has its first list.

`start` does not block, and `stop` also works before the informers have synced. Each term creates
its own informers.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from gpustack_delivery.adapters.hub_timeouts import HubTimeouts
from gpustack_delivery.decisions.pods import NO_ADDITIONS, PodAdditions
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.worker.artifact_sources import ArtifactSources
from gpustack_delivery.worker.artifacts import Artifacts, HubObserver
from gpustack_delivery.worker.bindings import Bindings
from gpustack_delivery.worker.ca_bundles import CaBundleWriter
from gpustack_delivery.worker.consumers import Consumers
from gpustack_delivery.worker.digest_index import DigestIndex
from gpustack_delivery.worker.events import EventRecorder
from gpustack_delivery.worker.hubs import Hubs, OpenHub
from gpustack_delivery.worker.informers import Informers
from gpustack_delivery.worker.node_stores import NodeStores
from gpustack_delivery.worker.pods_without_plugin import PodsWithoutPlugin
from gpustack_delivery.worker.prefetches import Prefetches
from gpustack_delivery.worker.settings import Settings
from gpustack_delivery.worker.startup_taint import StartupTaint
from gpustack_delivery.worker.stores import Stores

_SYNC_SECONDS: Final = 30.0

_log = logging.getLogger(__name__)


class LeaderComponent(Protocol):
    """A controller that runs while this replica is the leader."""

    def start(self) -> None:
        """Start reconciling."""

    def stop(self) -> None:
        """Stop, and wait for running reconciles."""


@dataclass(frozen=True, slots=True)
class LeaderOptions:
    """What a leader needs to know besides the API.

    Attributes:
        namespace: the operator's.
        environment: where the Settings' seeds are read from.
        open_hub: how hubs are reached.
        webhook_configuration: the configurations to keep trusting, "" for none.
        ca_pem: returns the CA certificates to be trusted.
        on_prefetch_change: told whenever a ModelPrefetch was stored, changed or removed.
        runs_consumers: whether ModelDeployments and Instances are ours to run.
        startup_taint: the key of the taint that nodes lose when they can mount, "" for none.
        warm_ups: what the cluster's policies ask of warm-up Pods.
    """

    namespace: str
    environment: dict[str, str]
    open_hub: OpenHub
    webhook_configuration: str
    ca_pem: Callable[[], str]
    on_prefetch_change: Callable[[], None]
    runs_consumers: bool = False
    startup_taint: str = ""
    warm_ups: PodAdditions = NO_ADDITIONS


class LeaderTerm:
    """Everything a leader runs, from `start` to `stop`."""

    def __init__(
        self, kube: Kube, clock: Clock, leader_options: LeaderOptions, observer: HubObserver
    ) -> None:
        events = EventRecorder(kube, clock)
        self._informers = Informers(kube, clock)
        self._settings = Settings(
            kube, clock, leader_options.namespace, leader_options.environment, events
        )
        hubs = Hubs(kube, leader_options.namespace, self._settings.values, leader_options.open_hub)
        sources = ArtifactSources(kube, self._informers, hubs, events, HubTimeouts(clock))
        digest_index = DigestIndex(self._informers)
        self._controllers: list[LeaderComponent] = [
            NodeStores(kube, clock, observer, self._informers, self._settings),
            Artifacts(
                kube=kube,
                clock=clock,
                observer=observer,
                informers=self._informers,
                digest_index=digest_index,
                sources=sources,
                settings=self._settings,
            ),
            Stores(kube, clock, observer, self._informers),
            Bindings(kube, clock, observer, self._informers, digest_index),
            Prefetches(
                kube=kube,
                clock=clock,
                observer=observer,
                informers=self._informers,
                digest_index=digest_index,
                settings=self._settings,
                events=events,
                additions=leader_options.warm_ups,
            ),
            PodsWithoutPlugin(kube, clock, observer, self._informers, events),
        ]
        if taint := leader_options.startup_taint:
            self._controllers.append(StartupTaint(kube, clock, observer, self._informers, taint))
        if leader_options.runs_consumers:
            self._controllers.append(
                Consumers(kube, clock, observer, self._informers, self._settings)
            )
        if leader_options.webhook_configuration:
            self._controllers.append(
                CaBundleWriter(
                    kube,
                    clock,
                    observer,
                    leader_options.webhook_configuration,
                    leader_options.ca_pem,
                )
            )
        self._informers.prefetches.subscribe(
            lambda _key, _old, _new: leader_options.on_prefetch_change()
        )
        self._started: list[LeaderComponent] = []
        self._stopping = self._complete = False
        self._thread = threading.Thread(target=self._run, name="term", daemon=True)

    def start(self) -> None:
        """Start the informers, and the controllers once those have synced."""
        self._settings.start()
        self._informers.start()
        self._thread.start()

    def stop(self) -> None:
        """Stop informers and controllers, and wait for running reconciles."""
        self._stopping = True
        self._settings.stop()
        self._informers.stop()
        if self._thread.ident is not None:
            self._thread.join()
        for controller in reversed(self._started):
            controller.stop()

    @property
    def broken(self) -> bool:
        """Whether a controller failed to start, for example for lack of threads."""
        thread = self._thread
        ended = thread.ident is not None and not thread.is_alive()
        return ended and not self._complete and not self._stopping

    def _run(self) -> None:
        while not (
            self._settings.wait_synced(_SYNC_SECONDS) and self._informers.wait_synced(_SYNC_SECONDS)
        ):
            if self._stopping:
                return
            _log.warning("still reading the cluster's objects; nothing is changed before")
        for controller in self._controllers:
            if self._stopping:
                return
            self._started.append(controller)
            controller.start()
        self._complete = True
