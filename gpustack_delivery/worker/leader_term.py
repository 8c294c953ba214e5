"""Runs the informers and controllers for one term of leadership.

Each term creates its own informers, and starts the controllers once all informers have synced.
`start` does not block, and `stop` also works before the informers have synced.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from gpustack_delivery.api_types.consumers import INSTANCES, MODEL_DEPLOYMENTS
from gpustack_delivery.kube.events import EventRecorder
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.worker.controllers import ControllerContext
from gpustack_delivery.worker.controllers.artifact_sources import ArtifactSources
from gpustack_delivery.worker.controllers.artifacts import Artifacts
from gpustack_delivery.worker.controllers.bindings import Bindings
from gpustack_delivery.worker.controllers.ca_bundles import CaBundleWriter
from gpustack_delivery.worker.controllers.consumers import Consumers
from gpustack_delivery.worker.controllers.digest_index import DigestIndex
from gpustack_delivery.worker.controllers.imports.entitlements import Entitlements
from gpustack_delivery.worker.controllers.imports.grants import Grants
from gpustack_delivery.worker.controllers.imports.kept import KeptCopies
from gpustack_delivery.worker.controllers.node_stores import NodeStores
from gpustack_delivery.worker.controllers.pods_without_plugin import PodsWithoutPlugin
from gpustack_delivery.worker.controllers.prefetches import Prefetches
from gpustack_delivery.worker.controllers.pull_pods import PullPods
from gpustack_delivery.worker.controllers.role_keys import RoleKeys
from gpustack_delivery.worker.controllers.shares import Shares
from gpustack_delivery.worker.controllers.startup_taint import StartupTaint
from gpustack_delivery.worker.controllers.stores import Stores
from gpustack_delivery.worker.controllers.suspect_pods import SuspectPods
from gpustack_delivery.worker.health import Health, TermObserver
from gpustack_delivery.worker.informers import Informers
from gpustack_delivery.worker.node_health import NodeJudge
from gpustack_delivery.worker.options import WorkerOptions
from gpustack_delivery.worker.settings import Settings
from gpustack_delivery.worker.source_clients import OpenSourceClient, SourceClients

_SYNC_SECONDS: Final = 30.0

_log = logging.getLogger(__name__)


class LeaderComponent(Protocol):
    """A controller that runs while this replica is the leader."""

    def start(self) -> None:
        """Start reconciling."""

    def stop(self) -> None:
        """Stop, and wait for running reconciles."""


class LeaderTerm:
    """Everything a leader runs, from `start` to `stop`.

    Args:
        username: the worker's own Kubernetes username.
        ca_pem: returns the CA certificates for the webhook configurations.
        on_prefetch_change: called when a ModelPrefetch is created, changed or deleted.
    """

    def __init__(
        self,
        *,
        kube: Kube,
        clock: Clock,
        options: WorkerOptions,
        username: str,
        observer: TermObserver,
        open_source_client: OpenSourceClient,
        ca_pem: Callable[[], str],
        on_prefetch_change: Callable[[], None],
    ) -> None:
        events = EventRecorder(kube, clock)
        secrets_in = options.namespace if options.watches_own_secrets else ""
        self._informers = Informers(kube, clock, secrets_in, options.namespace)
        self._settings = Settings(
            kube,
            clock,
            options.namespace,
            options.environment,
            events,
            options.webhook_configuration,
        )
        clients = SourceClients(
            kube, options.namespace, self._settings.values_for_source, open_source_client
        )
        context = ControllerContext(kube, clock, observer, self._informers, self._settings, events)
        keys = RoleKeys(context, clients, username=username)
        sources = ArtifactSources(kube, self._informers, clients, events, clock, keys)
        digest_index = DigestIndex(self._informers)
        nodes = NodeJudge(context)
        shares = Shares(context, digest_index, nodes)
        self._controllers: list[LeaderComponent] = [
            nodes,
            NodeStores(context),
            keys,
            Artifacts(context, digest_index, nodes, sources),
            Entitlements(context),
            Grants(context),
            KeptCopies(context, digest_index, nodes),
            Stores(context),
            shares,
            Bindings(context, digest_index, shares),
            Prefetches(context, digest_index, shares, nodes, options.warm_ups),
            PodsWithoutPlugin(context),
            Health(clock, observer, self._informers, self._settings, nodes),
            PullPods(context),
            SuspectPods(context),
            *_optional_controllers(context, options, ca_pem),
        ]
        self._informers.prefetches.subscribe(lambda _key, _old, _new: on_prefetch_change())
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
            _log.warning("waiting for the informer caches to sync")
        for controller in self._controllers:
            if self._stopping:
                return
            self._started.append(controller)
            controller.start()
        self._complete = True


def _optional_controllers(
    context: ControllerContext, options: WorkerOptions, ca_pem: Callable[[], str]
) -> Iterator[LeaderComponent]:
    if options.startup_taint:
        yield StartupTaint(context, options.startup_taint)
    if options.runs_consumers:
        yield Consumers(context, MODEL_DEPLOYMENTS)
        yield Consumers(context, INSTANCES)
    if name := options.webhook_configuration:
        yield CaBundleWriter(context, name, ca_pem, options.pod_webhook_configuration)
