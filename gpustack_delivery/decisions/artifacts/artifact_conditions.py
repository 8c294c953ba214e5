"""Reads and sets an artifact's Resolved and Degraded conditions."""

from dataclasses import replace
from typing import Final

from gpustack_delivery.api_types.artifact import (
    DEGRADED,
    HUB_UNREACHABLE,
    RESOLVED,
    ArtifactStatus,
    Resolved,
)
from gpustack_delivery.api_types.conditions import FALSE, TRUE, UNKNOWN, Condition, assign, find
from gpustack_delivery.decisions.artifacts.outcomes import StepFailure

HUB_REACHABLE_NOTE: Final = "; the hub is reachable, so expectedDigest is not used as a fallback"
_HUB_ANSWERS: Final = Condition(HUB_UNREACHABLE, FALSE, "Answered", HUB_REACHABLE_NOTE[2:])
_MAX_SKEW_SECONDS: Final = 600.0


def held_seconds(
    status: ArtifactStatus, types: tuple[str, ...], reason: str, now: float
) -> float | None:
    """Return for how long all conditions in `types` have had this reason, or None if one has not.

    The result is also None while HubUnreachable is False. Time during which the hub answered with
    errors must not count as time during which it was unreachable.
    """
    held = []
    for kind in types:
        condition = find(status.conditions, kind)
        if condition is None or condition.reason != reason or _is_reached(status):
            return None
        seconds = now - (condition.transition_time or 0.0)
        # Slightly in the future is clock skew; far in the future, our clock was set back.
        if seconds < -_MAX_SKEW_SECONDS:
            seconds = -seconds
        held.append(seconds)
    return max(0.0, min(held))


def resolved_message(status: ArtifactStatus) -> str:
    """Return the message of the Resolved condition if it is True, or else ""."""
    condition = find(status.conditions, RESOLVED)
    if condition is not None and condition.status == TRUE:
        return condition.message
    return ""


def with_resolved(
    status: ArtifactStatus, value: str, reason: str, message: str, now: float
) -> ArtifactStatus:
    """Return the status with this Resolved condition."""
    return with_condition(status, Condition(RESOLVED, value, reason, message), now)


def with_degraded(
    status: ArtifactStatus,
    value: str,
    reason: str,
    message: str,
    now: float,
    *,
    hub: Condition | None = None,
) -> ArtifactStatus:
    """Return the status with this Degraded condition.

    `hub` becomes the HubUnreachable condition, and None removes that condition.
    """
    stored = find(status.conditions, DEGRADED)
    reached = hub is _HUB_ANSWERS
    # The confirmation period of a refusal counts from the transition time, so a new reason must
    # reset that time even though Degraded stays True.
    restamp = stored is not None and (stored.reason != reason or _is_reached(status) != reached)
    status = with_condition(
        status, Condition(DEGRADED, value, reason, message), now, restamp=restamp
    )
    if hub is not None:
        return with_condition(status, hub, now)
    return without_condition(status, HUB_UNREACHABLE)


def with_success(
    status: ArtifactStatus, resolved: Resolved, now: float, message: str
) -> ArtifactStatus:
    """Return the status with Resolved=True and Degraded=False."""
    settled = with_resolved(replace(status, resolved=resolved), TRUE, "Resolved", message, now)
    return with_degraded(settled, FALSE, "Healthy", "", now)


def with_failure(status: ArtifactStatus, refusal: StepFailure, now: float) -> ArtifactStatus:
    """Return the status with Degraded=True; the Resolved condition is unchanged."""
    hub = _HUB_ANSWERS if refusal.reached else None
    return with_degraded(status, TRUE, refusal.reason, refusal.message, now, hub=hub)


def with_revocation(status: ArtifactStatus, refusal: StepFailure, now: float) -> ArtifactStatus:
    """Return the status with Degraded=True and Resolved=False, which stops new mounts."""
    degraded = with_failure(status, refusal, now)
    return with_resolved(degraded, FALSE, refusal.reason, refusal.message, now)


def with_local_failure(status: ArtifactStatus, refusal: StepFailure, now: float) -> ArtifactStatus:
    """Return the status with Degraded=True, for a failure before any request to the source.

    While Resolved is Unknown, that condition gets the message too, since most users look there.
    """
    degraded = with_failure(status, refusal, now)
    resolved = find(status.conditions, RESOLVED)
    if resolved is None or resolved.status != UNKNOWN:
        return degraded
    message = f"the source cannot be queried: {refusal.message}"
    return with_resolved(degraded, UNKNOWN, resolved.reason, message, now)


def _is_reached(status: ArtifactStatus) -> bool:
    hub = find(status.conditions, HUB_UNREACHABLE)
    return hub is not None and hub.status == FALSE


def with_condition(
    status: ArtifactStatus, wanted: Condition, now: float, *, restamp: bool = False
) -> ArtifactStatus:
    """Return the status with a condition, which is about the status' generation."""
    wanted = replace(wanted, observed_generation=status.observed_generation)
    conditions = assign(status.conditions, wanted, now=now, restamp=restamp)
    return replace(status, conditions=conditions)


def without_condition(status: ArtifactStatus, kind: str) -> ArtifactStatus:
    """Return the status without the condition of a type."""
    return replace(status, conditions=tuple(one for one in status.conditions if one.type != kind))
