"""The plugin's Prometheus metrics, in a registry per plugin: one process may run several.

No label carries a namespace, an artifact, a repository or a Pod.

Rules: NS-MET-02..08.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from gpustack_delivery.decisions.capacity import DiskUsage
from gpustack_delivery.errors import FailureReason
from gpustack_delivery.vocabulary.node_store import ByteSource, Watermarks

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
MOUNT_RESULTS: Final = ("hit", "materialized", "denied", "pending", "failed")
_BUCKETS: Final = tuple(float(2**power) for power in range(16))


class Metrics:
    """What one plugin counts. Thread-safe."""

    def __init__(self) -> None:
        self._registry = CollectorRegistry(auto_describe=True)
        prefix = "gpustack_model_manager"
        self._received = Counter(
            f"{prefix}_download_bytes", "Bytes received.", ["source"], registry=self._registry
        )
        self._mounts = Counter(
            f"{prefix}_mounts", "Mount calls.", ["result"], registry=self._registry
        )
        self._attempts = Counter(
            f"{prefix}_materializations", "Finished attempts.", ["result"], registry=self._registry
        )
        self._published = Histogram(
            f"{prefix}_publish_duration_seconds",
            "From an attempt's start to its publication.",
            buckets=_BUCKETS,
            registry=self._registry,
        )
        self._removed = Counter(
            f"{prefix}_gc_removed_bytes", "Bytes collection removed.", registry=self._registry
        )
        self._stored = Gauge(
            f"{prefix}_stored_bytes", "The cache's bytes.", registry=self._registry
        )
        self._capacity = Gauge(
            f"{prefix}_capacity_bytes", "The filesystem's size.", registry=self._registry
        )
        self._used = Gauge(
            f"{prefix}_used_bytes",
            "What is taken of the filesystem, by everything on it.",
            registry=self._registry,
        )
        self._watermarks = Gauge(
            f"{prefix}_watermark_ratio",
            "The last watermarks in force, as shares of the filesystem.",
            ["watermark"],
            registry=self._registry,
        )
        self._waiting = Gauge(
            f"{prefix}_waiting_pods", "Pods that wait for a model.", registry=self._registry
        )
        self._waits = Histogram(
            f"{prefix}_mount_wait_seconds",
            "From a volume's first mount call to its mount.",
            buckets=_BUCKETS,
            registry=self._registry,
        )
        # Create every series at zero, so that rate() sees its first increment.
        for source in ByteSource:
            self._received.labels(source=source.value.lower())
        for result in MOUNT_RESULTS:
            self._mounts.labels(result=result)
        for outcome in ("published", *(reason.value for reason in FailureReason)):
            self._attempts.labels(result=outcome)

    def received(self, source: ByteSource, size_bytes: int) -> None:
        """Count bytes that arrived."""
        self._received.labels(source=source.value.lower()).inc(size_bytes)

    def mount_call(self, result: str) -> None:
        """Count a mount call by its result, one of `MOUNT_RESULTS`."""
        self._mounts.labels(result=result).inc()

    def mounted(self, waited_seconds: float | None) -> None:
        """Count a mount, and how long its Pod waited; None if the first call mounted."""
        self.mount_call("hit" if waited_seconds is None else "materialized")
        self._waits.observe(waited_seconds or 0.0)

    def count_waiting(self, count: Callable[[], int]) -> None:
        """Call `count` for the number of waiting Pods whenever the metrics are read."""
        self._waiting.set_function(count)

    def published(self, seconds: float) -> None:
        """Count an attempt that published, and how long it took."""
        self._attempts.labels(result="published").inc()
        self._published.observe(seconds)

    def failed(self, reason: FailureReason) -> None:
        """Count an attempt that ended without publishing."""
        self._attempts.labels(result=reason.value).inc()

    def removed(self, size_bytes: int) -> None:
        """Count what collection removed."""
        self._removed.inc(size_bytes)

    def measured(self, stored_bytes: int, usage: DiskUsage, watermarks: Watermarks | None) -> None:
        """Set the gauges for cache size, filesystem usage and watermarks."""
        self._stored.set(stored_bytes)
        self._used.set(usage.used_bytes)
        self._capacity.set(usage.total_bytes)
        if watermarks is not None:
            self._watermarks.labels(watermark="high").set(watermarks.high_percent / 100)
            self._watermarks.labels(watermark="low").set(watermarks.low_percent / 100)

    def text(self) -> bytes:
        """Return everything in Prometheus' text format."""
        return generate_latest(self._registry)
