"""Counts unhealthy nodes, artifacts, Pods and Settings for the leader's metrics."""

from collections import Counter
from collections.abc import Callable
from typing import Final, Protocol

from gpustack_delivery.api_types.artifact import CREDENTIAL_EXPIRING
from gpustack_delivery.api_types.conditions import holds
from gpustack_delivery.api_types.resources import CLAIMS, Resource
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions.health import ClusterHealth, NodeState, is_stranded
from gpustack_delivery.decisions.pods.restarting import Obstacle, Restarts
from gpustack_delivery.kube.contact import CUT_OFF_SECONDS
from gpustack_delivery.ports import Clock
from gpustack_delivery.worker.controllers import SourceObserver
from gpustack_delivery.worker.informers import Informers
from gpustack_delivery.worker.node_health import NodeJudge
from gpustack_delivery.worker.settings import Settings

SETTLING_SECONDS: Final = 180.0
"""How long a node must be unhealthy to be counted, so that reboots and new nodes raise no alert."""


class TermObserver(SourceObserver, Protocol):
    """A metrics receiver that also exports counts of unhealthy nodes, artifacts and Settings."""

    def follow_health(self, read: Callable[[], ClusterHealth] | None) -> None:
        """Set the function that supplies the health counts at each scrape; None removes it."""


class Health:
    """Counts nodes by state, and unhealthy artifacts and Settings, for the leader's metrics.

    It reads the informers' caches, so a scrape sends no API request.
    """

    def __init__(
        self,
        clock: Clock,
        observer: TermObserver,
        informers: Informers,
        settings: Settings,
        nodes: NodeJudge,
    ) -> None:
        self._clock = clock
        self._observer = observer
        self._informers = informers
        self._settings = settings
        self._nodes = nodes

    def start(self) -> None:
        """Start supplying the health counts to the metrics; the informers must be synced."""
        self._observer.follow_health(self._read)

    def stop(self) -> None:
        """Stop supplying the health counts, which only the leader reports."""
        self._observer.follow_health(None)

    def _count_nodes(self) -> Counter[NodeState]:
        """Count the nodes that run the plugin or once did, by state."""
        informers = self._informers
        now = self._clock.now()
        registered = {key for key, listed in informers.csi_nodes.items().items() if listed}
        states: Counter[NodeState] = Counter()
        for _, name in informers.node_stores.items().keys() | registered:
            health = self._nodes.health(name)
            if health.state is NodeState.READY or (health.outage and health.available):
                states[NodeState.READY] += 1
            elif health.since is None or now - health.since >= SETTLING_SECONDS:
                states[health.state] += 1
        return states

    def _count_unrestartable(self) -> Counter[str]:
        """Count the running Pods that could not be started again, by their first obstacle.

        While the Pods cannot be read, those that were last seen still count, but no count is 0.
        """
        informers = self._informers
        counts: Counter[str] = Counter()
        if informers.running_pods.stale_seconds < CUT_OFF_SECONDS:
            counts.update(dict.fromkeys(Obstacle, 0))
        restarts = Restarts(
            informers.artifacts.items(),
            informers.deployments.get,
            self._is_deleted,
            self._is_empty,
            {name: store for (_, name), store in informers.node_stores.items().items()},
            informers.plugins.items().values(),
        )
        for (namespace, _), needs in informers.running_pods.items().items():
            found = needs and next(restarts.hindrances(namespace, needs), None)
            if found:
                counts[found.cause] += 1
        return counts

    def _is_deleted(self, kind: Resource, name: str, namespace: str) -> bool:
        if kind == CLAIMS:
            return not self._informers.claims.get(name, namespace)
        watched = self._informers.secrets_in in {"", namespace}
        return watched and self._informers.secrets.get(name, namespace) is None

    def _is_empty(self, kind: SourceKind, name: str, namespace: str) -> bool:
        secret = self._informers.secrets.get(name, namespace)
        return secret is not None and secret.is_empty_for(kind)

    def _read(self) -> ClusterHealth:
        informers = self._informers
        return ClusterHealth(
            self._count_nodes(),
            sum(is_stranded(one.status) for one in informers.artifacts.items().values()),
            self._settings.invalid_count,
            lost_settings=self._settings.lost_count,
            unrestartable_pods=self._count_unrestartable(),
            expiring_credentials=sum(
                holds(one.status.conditions, CREDENTIAL_EXPIRING)
                for one in informers.artifacts.items().values()
            ),
        )
