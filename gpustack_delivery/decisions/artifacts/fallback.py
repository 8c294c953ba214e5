"""Retry schedule and health of an artifact that resolved to its expected digest without the hub.

Such an artifact is called a fallback, and the worker keeps asking the hub to confirm its digest.
The pause between requests grows with the age of the fallback, so that an air-gapped cluster sends
few useless requests. If a node reports a failed download, a Pod is probably waiting for the model,
and the pause is shortened to between one and ten minutes. It is also at most ten minutes for an
artifact that is not entitled to the nodes' copies, which is useless until the hub answers.

An uploaded model's artifact is a fallback from the start and for good, and no hub is asked.
"""

from dataclasses import replace
from typing import Final

from gpustack_delivery.api_types.artifact import (
    DEGRADED,
    HUB_UNREACHABLE,
    ArtifactSpec,
    ArtifactStatus,
    DigestSource,
    Resolved,
)
from gpustack_delivery.api_types.conditions import FALSE, TRUE, Condition, find, holds
from gpustack_delivery.api_types.sources import RemoteSource, UploadedSource
from gpustack_delivery.decisions.artifacts.artifact_conditions import (
    with_condition,
    with_degraded,
    with_failure,
    with_resolved,
    with_revocation,
    with_success,
)
from gpustack_delivery.decisions.artifacts.outcomes import StepFailure
from gpustack_delivery.decisions.artifacts.retry_delays import REFUSED_SECONDS, retry_delay
from gpustack_delivery.decisions.entitlement import PENDING, is_withheld
from gpustack_delivery.errors import ResolutionReason

QUIET_SECONDS: Final = 120.0
"""The shortest pause between requests while no node reports a failed download."""
_SHORTEST_SECONDS: Final = 60.0
_LONGEST_NEEDED_SECONDS: Final = 600.0
FALLBACK_NOTE: Final = "the hub could not be reached; the expected digest is used as a fallback"
ONLY_COPIES_NOTE: Final = "; only copies that nodes already have can be mounted"
NO_COPY_REMEDY: Final = (
    "bring the model to a node with `gpustack-delivery upload`, "
    "or restore access to its hub if it has one (the worker keeps retrying)"
)
NO_COPY: Final = f"no node has this model and the hub could not be reached; {NO_COPY_REMEDY}"
_UPLOADED_NOTE: Final = "the model is delivered only from the nodes that have it"
_NO_UPLOAD: Final = "no node in service has this model: upload it with `gpustack-delivery upload`"
_OTHER_FILES: Final = frozenset({ResolutionReason.DIGEST_MISMATCH, ResolutionReason.EMPTY_MANIFEST})
_UNREACHABLE: Final = Condition(HUB_UNREACHABLE, TRUE, "NoAnswer", FALLBACK_NOTE)


def fall_back(status: ArtifactStatus, expected_digest: str, now: float) -> ArtifactStatus:
    """Return the status of an artifact that resolves to its expected digest without the hub."""
    resolved = Resolved(float(int(now)), expected_digest, DigestSource.EXPECTED)
    return with_condition(with_success(status, resolved, now, FALLBACK_NOTE), PENDING, now)


def uploaded(status: ArtifactStatus, expected_digest: str, now: float) -> ArtifactStatus:
    """Return the status of an uploaded model's artifact that resolves, also after a revocation."""
    fallen = fall_back(status, expected_digest, now)
    kept = replace(fallen, resolved=status.resolved or fallen.resolved)
    return with_resolved(kept, TRUE, "Resolved", _UPLOADED_NOTE, now)


def grace(status: ArtifactStatus, now: float) -> float | None:
    """Return for how much longer a fallback is healthy without a copy, or None if that is over."""
    left = QUIET_SECONDS - _age(status, now)
    return left if left > 0 else None


def is_contradicted(spec: ArtifactSpec, status: ArtifactStatus, refusal: StepFailure) -> bool:
    """Return whether the source has listed other files than the expected ones, and never those."""
    reasons = {refusal.reason, *(condition.reason for condition in status.conditions)}
    unconfirmed = status.resolved is None or status.is_fallback
    of_model_hub = isinstance(spec.source, RemoteSource) and spec.source.kind.is_model_hub
    if spec.expected_digest and of_model_hub:
        return unconfirmed and not reasons.isdisjoint(_OTHER_FILES)
    return unconfirmed and ResolutionReason.DIGEST_MISMATCH in reasons


def contradicted(
    status: ArtifactStatus, refusal: StepFailure, now: float
) -> tuple[ArtifactStatus, float]:
    """Return a revoked status, which no outage lets fall back, and the next pause.

    The reason of Resolved is the only memory of the hub's answer, so other failures go to Degraded.
    """
    degraded = find(status.conditions, DEGRADED)
    if degraded and degraded.reason in _OTHER_FILES:  # release 0.6.0 kept the answer only there
        message = degraded.message.removesuffix(ONLY_COPIES_NOTE)
        status = with_resolved(status, FALSE, degraded.reason, message, now)
    if refusal.reason in _OTHER_FILES:
        return with_revocation(status, refusal, now), REFUSED_SECONDS
    return with_failure(status, refusal, now), retry_delay(refusal)


def idle_pause(status: ArtifactStatus, now: float, interval_seconds: float) -> float:
    """Return the seconds to wait before an artifact's unreachable hub is asked again.

    That is a quarter of the time since the artifact fell back to `spec.expectedDigest`. It is at
    most the revalidation interval, but never less than `QUIET_SECONDS`.
    """
    return max(QUIET_SECONDS, min(_age(status, now) // 4, interval_seconds))


def due(status: ArtifactStatus, planned: float, asked_at: float) -> float:
    """Return when to ask the hub again about an artifact that fell back to its expected digest.

    That is `planned`, or sooner if the hub is unreachable and Pods cannot do without it.
    """
    if not ((status.nodes.failed or is_withheld(status)) and _is_hub_unreachable(status)):
        return planned
    shortest = _SHORTEST_SECONDS if status.nodes.failed else QUIET_SECONDS
    pause = max(shortest, min(_age(status, asked_at) / 10, _LONGEST_NEEDED_SECONDS))
    return min(planned, asked_at + pause)


def with_availability(spec: ArtifactSpec, status: ArtifactStatus, now: float) -> ArtifactStatus:
    """Update a fallback's Degraded condition from its node counts, unless a hub answers."""
    if not (status.is_fallback and status.is_resolved):
        return status
    if isinstance(spec.source, UploadedSource):
        return _by_copies(status, _NO_UPLOAD, None, now)
    return with_hub_unreachable(status, now) if _is_hub_unreachable(status) else status


def with_hub_unreachable(status: ArtifactStatus, now: float) -> ArtifactStatus:
    """Return the status of a fallback whose hub is unreachable."""
    return _by_copies(status, NO_COPY, _UNREACHABLE, now)


def _by_copies(
    status: ArtifactStatus, message: str, hub: Condition | None, now: float
) -> ArtifactStatus:
    """Return the status with Degraded=True if no node has the model, and with False otherwise.

    The contract requires a new fallback to be healthy. It therefore becomes Degraded only after a
    node has tried to download the model, or after `QUIET_SECONDS`.
    """
    nodes = status.nodes
    missed = nodes.failed or nodes.downloading or grace(status, now) is None
    if missed and not nodes.ready:
        reason = ResolutionReason.SOURCE_UNAVAILABLE
        return with_degraded(status, TRUE, reason, message, now, hub=hub)
    return with_degraded(status, FALSE, "Healthy", "", now)


def _is_hub_unreachable(status: ArtifactStatus) -> bool:
    """Return whether the last request to the hub went unanswered.

    Any other failure sets Degraded without setting HubUnreachable=True.
    """
    return not holds(status.conditions, DEGRADED) or holds(status.conditions, HUB_UNREACHABLE)


def _age(status: ArtifactStatus, now: float) -> float:
    if not status.resolved:
        return 0.0
    return now - status.resolved.resolved_time
