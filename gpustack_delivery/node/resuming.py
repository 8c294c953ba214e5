"""Restarts the downloads that Pods wait for, without waiting for kubelet's next mount call.

kubelet retries a mount with a backoff of up to two minutes. To save that time, the plugin restarts
such downloads itself after it has started, when `spec.hub` changes, when the high watermark is
raised, and when peer sync or the trust in expected digests is turned on. Each of these changes also
ends the backoff of the failures that it may fix.

An artifact with a Secret must still wait for kubelet, because only a mount call carries its
credential.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from pathlib import Path

from gpustack_delivery.decisions.authorization import KubeletDirectory, MountRequest, authorize
from gpustack_delivery.errors import (
    AttemptFault,
    FailureReason,
    HostFault,
    NotReady,
    Pending,
    Refused,
)
from gpustack_delivery.host.paths import is_dir
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.node.attempts import ABANDONED_SECONDS, Attempts
from gpustack_delivery.node.configuration import Configuration, HubClient
from gpustack_delivery.node.delivery_faults import HUB_FAILURES
from gpustack_delivery.ports import Clock
from gpustack_delivery.store.node_cache import NodeCache
from gpustack_delivery.vocabulary.artifact import ModelArtifact
from gpustack_delivery.vocabulary.node_store import NodeStoreSpec

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Resumer:
    """Restarts the downloads that Pods wait for, before kubelet retries. Not thread-safe.

    Args:
        resumed: called for each volume whose download runs again; must not block.
    """

    cache: NodeCache
    kubelet: KubeletDirectory
    artifacts: Informer[ModelArtifact]
    attempts: Attempts
    configuration: Configuration
    clock: Clock
    resumed: Callable[[MountRequest], None]
    _hub_client: HubClient | None = field(default=None, init=False)
    _spec: NodeStoreSpec | None = field(default=None, init=False)

    def resume(self) -> None:
        """Start the downloads that Pods wait for, after a start or a relevant change of the spec.

        This is how a download that failed with `InvalidRequest` continues once the configuration is
        corrected.

        Rule: NS-FR-01.
        """
        spec = self.configuration.spec
        if not (spec and self.artifacts.synced and self.cache.references.rebuilt):
            return
        try:
            hub_client = self.configuration.hub_client()
        except AttemptFault:
            return
        previous = self._hub_client
        self._hub_client = hub_client
        retried = _failures_to_retry(self._spec or spec, spec)
        self._spec = spec
        records = self.cache.digest_records
        if retried:
            records.end_backoffs(retried, self.clock.now())
        if previous is None:  # `spec.hub` may have changed while the plugin was down
            same_or_unknown = (self.configuration.hub_fingerprint, "")
            records.end_backoffs(HUB_FAILURES, self.clock.now(), except_hubs=same_or_unknown)
            self._start_downloads(since=-inf)
            return
        hub_changed = hub_client is not previous
        if hub_changed:
            self.attempts.note_hub_change()
        if hub_changed or retried:
            # If a Pod is still waiting, kubelet has repeated its mount call within this time.
            self._start_downloads(since=self.clock.monotonic() - ABANDONED_SECONDS)

    def _start_downloads(self, since: float) -> None:
        """Start the download of each volume that was pending at or after a monotonic time."""
        for request in self.cache.waiting.requests(since):
            artifact = self.artifacts.get(request.artifact, request.pod_namespace)
            try:
                grant = authorize(request, self.kubelet, artifact)
                volume_folder = Path(request.target).parent
                if not grant.source.secret_name and is_dir(volume_folder, if_unknown=False):
                    self.attempts.start_or_join(grant, None)
            except Pending as pending:
                _log.info("a Pod waits, so its download resumes: %s", pending)
                self.resumed(request)
            except (Refused, NotReady, HostFault) as reason:
                _log.info("a Pod waits, and its download does not begin now: %s", reason)


def _failures_to_retry(before: NodeStoreSpec, spec: NodeStoreSpec) -> set[FailureReason]:
    """Return the failure reasons that new watermark, peer sync or trust settings may have fixed."""
    reasons = set()
    if spec.watermarks.high_percent > before.watermarks.high_percent:
        reasons.add(FailureReason.INSUFFICIENT_CAPACITY)
    if before.peer_sync_enabled is False and spec.peer_sync_enabled is not False:
        reasons.add(FailureReason.SOURCE_UNAVAILABLE)
    if spec.trust_expected_digest and not before.trust_expected_digest:
        reasons.add(FailureReason.ACCESS_DENIED)
    return reasons
