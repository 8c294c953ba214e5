"""Mutants of the plugin's metrics."""

from typing import Any

from prometheus_client import Counter

from gpustack_delivery.errors import FailureReason
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.node.csi.mounting import Mounter
from gpustack_delivery.node.endpoints import Endpoints
from gpustack_delivery.node.metrics import Metrics
from tests.mutants.seams import Patch, breaks, wrapping


@breaks("NS-MET-01")
@wrapping(Endpoints, "__init__")
def serves_liveness_at_another_path(original: Any, self: Any, *given: Any) -> None:
    original(self, *given)
    self._handlers["/healthz"] = self._handlers.pop("/livez")


@breaks("NS-MET-02")
def counts_downloads_twice(patch: Patch) -> None:
    received = Metrics.received
    patch.setattr(Metrics, "received", lambda self, source, size: received(self, source, 2 * size))


@breaks("NS-MET-03")
def counts_every_mount_as_a_hit(patch: Patch) -> None:
    mount_call = Metrics.mount_call
    patch.setattr(
        Metrics,
        "mount_call",
        lambda self, result: mount_call(self, "hit" if result == "materialized" else result),
    )


@breaks("NS-MET-04")
def counts_all_failures_under_one_reason(patch: Patch) -> None:
    failed = Metrics.failed
    patch.setattr(
        Metrics, "failed", lambda self, _reason: failed(self, FailureReason.SOURCE_UNAVAILABLE)
    )


@breaks("NS-MET-05")
@wrapping(Attempt, "join")
def times_publication_from_the_last_mount_call(
    original: Any, self: Any, grant: Any, token: Any, now: float
) -> None:
    original(self, grant, token, now)
    self.started = now


@breaks("NS-MET-06")
def counts_removals_and_not_bytes(patch: Patch) -> None:
    """Deliberate bug: add 1 to the removed-bytes metric for each tree, instead of its size."""
    removed = Metrics.removed
    patch.setattr(Metrics, "removed", lambda self, _size: removed(self, 1))


@breaks("NS-MET-07")
def never_updates_capacity_metrics(patch: Patch) -> None:
    measured = Metrics.measured
    done: set[int] = set()

    def once(self: Any, *figures: Any) -> None:
        if id(self) not in done:
            measured(self, *figures)
        done.add(id(self))

    patch.setattr(Metrics, "measured", once)


@breaks("NS-MET-08")
def labels_metrics_by_pod(patch: Patch) -> None:
    publish = Mounter.publish
    counters: dict[int, Counter] = {}

    def published(self: Any, request: Any, *rest: Any) -> None:
        metrics = self.metrics
        if id(metrics) not in counters:
            counters[id(metrics)] = Counter(
                "gpustack_model_manager_calls", "Calls.", ["pod"], registry=metrics._registry
            )
        counters[id(metrics)].labels(pod=request.pod_name).inc()
        publish(self, request, *rest)

    patch.setattr(Mounter, "publish", published)
