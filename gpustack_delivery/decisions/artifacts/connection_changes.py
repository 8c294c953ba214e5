"""Decides what a changed endpoint, proxy or CA bundle means for a healthy artifact.

A *connection* is the way in which a source is reached. The status has a fingerprint of the one that
last worked, so a new leader sees a change too, such as one that came with `helm upgrade`.

A change leads to a connection check: the requests of a revalidation, without its consequences. A
failed check only sets Degraded. The artifact's revalidations keep their times, and they alone
revoke it, so that the administrator has until the next one to undo the change.

The fingerprint also says whether a model hub was asked for the weights, which releases up to 0.6.0
did not do. An artifact without that mark is checked at the same pace, but a refusal counts at once.
So do weights that the hub withholds in another way, for which a new artifact would not resolve.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from gpustack_delivery.api_types.artifact import DEGRADED, ArtifactStatus, ModelArtifact
from gpustack_delivery.api_types.conditions import FALSE, TRUE, find, holds
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.decisions import settings
from gpustack_delivery.decisions.artifacts import resolution
from gpustack_delivery.decisions.artifacts.artifact_conditions import with_degraded
from gpustack_delivery.decisions.artifacts.outcomes import StepFailure
from gpustack_delivery.decisions.artifacts.retry_delays import (
    REFUSED_SECONDS,
    refusal_delay,
    retry_delay,
)
from gpustack_delivery.errors import ResolutionReason

# The Degraded reasons after a failed connection check. Only the first leads to a revocation.
REFUSED_AFTER_CHANGE: Final = "RefusedAfterChange"
FAILS_AFTER_CHANGE: Final = "FailsAfterChange"

WEIGHTS_PROVED: Final = "proof=weights"

_PROXY_VARIABLES: Final = frozenset({"http_proxy", "https_proxy", "no_proxy"})
_AT_ONCE: Final = 10
_SPACING_SECONDS: Final = 0.2
LONGEST_ROUND_SECONDS: Final = 180.0


def proxy_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the values of the environment's proxy variables, ordered by their names."""
    return [environment[name] for name in sorted(environment) if name.lower() in _PROXY_VARIABLES]


def fingerprint(
    endpoint: str,
    values: Mapping[str, str],
    ca_pem: str | None,
    variables: Sequence[str],
    salt: str,
) -> str:
    """Return a short hash of each part of a connection that is set, since tenants can read it.

    Guesses could be tested against a hash, so a proxy's password counts only with a secret `salt`.
    """
    parts = {
        "endpoint": endpoint,
        "proxy": values[settings.HTTPS_PROXY.name],
        "noProxy": values[settings.NO_PROXY.name],
        "caBundle": values[settings.CA_BUNDLE.name] + (ca_pem or ""),
        "environment": salt + " ".join(one if salt else one.split("@")[-1] for one in variables),
    }
    return " ".join(
        f"{name}={hashlib.sha256(value.encode(errors='replace')).hexdigest()[:8]}"
        for name, value in parts.items()
        if value
    )


def describe(old: str | None, new: str | None, kind: SourceKind) -> str | None:
    """Name what differs between two fingerprints; None if nothing does, or one is unknown."""
    names = {
        "endpoint": f"the Setting {settings.ENDPOINTS[kind].name}",
        "proxy": f"the Setting {settings.HTTPS_PROXY.name}",
        "noProxy": f"the Setting {settings.NO_PROXY.name}",
        "caBundle": f"the Setting {settings.CA_BUNDLE.name} or its ConfigMap",
        "environment": "the proxy variables in the worker's environment",
    }
    if not (old and new):
        return None
    changed = {part.partition("=")[0] for part in set(old.split()) ^ set(new.split())}
    return " and ".join(words for part, words in names.items() if part in changed) or None


def lacks_proof(connection: str | None, kind: SourceKind) -> bool:
    """Return whether a model hub has never been asked for an artifact's weights."""
    return kind.is_model_hub and WEIGHTS_PROVED not in (connection or "").split()


def without_proof(failure: StepFailure, values: Mapping[str, str]) -> StepFailure:
    """Return what a failure means for an artifact that was resolved without proof of its weights.

    Withheld weights are a refusal then, as there is no earlier success for an outage to preserve.
    The listing that came just before rules out a captive portal, but not a filtering proxy, so they
    stay an outage if the Settings ask for the hub's own refusal.
    """
    if not failure.withheld or failure.reason in resolution.REVOKING:
        return failure
    if settings.needs_own_refusal(values):
        return failure
    message = f"the hub lists the model, but has never sent its weights: {failure.message}"
    return replace(failure, reason=ResolutionReason.ACCESS_DENIED, message=message)


def after(change: str | None, failure: StepFailure) -> StepFailure:
    """Return a failure whose message begins with the change that may have caused it, if any."""
    if not change:
        return failure
    return replace(failure, message=f"after a change to {change}: {failure.message}")


def failed_connection_check(status: ArtifactStatus) -> str | None:
    """Return the reason of the Degraded condition if a connection check has set it, or None."""
    degraded = find(status.conditions, DEGRADED)
    if degraded and degraded.reason in {REFUSED_AFTER_CHANGE, FAILS_AFTER_CHANGE}:
        return degraded.reason
    return None


def without_failed_check(status: ArtifactStatus, now: float) -> ArtifactStatus:
    """Return the status as it would be if no connection check had failed."""
    if failed_connection_check(status):
        return with_degraded(status, FALSE, "Healthy", "", now)
    return status


def gets_connection_checks(status: ArtifactStatus) -> bool:
    """Return whether an artifact's source has confirmed it, and its last revalidation succeeded.

    Any other artifact is asked about at once anyway when the connection changes.
    """
    degraded = holds(status.conditions, DEGRADED) and not failed_connection_check(status)
    return status.is_resolved and not (degraded or status.is_fallback)


def with_failed_check(
    artifact: ModelArtifact, failure: StepFailure, now: float, interval: float, *, keeps: bool
) -> ArtifactStatus:
    """Return the status after a failed check, which says whether and when it will be revoked.

    Args:
        artifact: the artifact as stored.
        failure: the check's outcome, with the change in its message.
        now: seconds since the epoch.
        interval: the seconds between revalidations.
        keeps: whether a resolved artifact without a Secret survives its source's refusal.
    """
    status = artifact.status
    for moment in (now, now + resolution.CONFIRM_SECONDS):
        revalidated = resolution.conclude(artifact, failure, moment, interval, keeps_refused=keeps)
        artifact = replace(artifact, status=revalidated.status)
    if artifact.status.is_resolved:
        return with_degraded(status, TRUE, FAILS_AFTER_CHANGE, failure.message, now)
    due = format_time((status.last_validated_time or now) + interval)
    message = (
        f"{failure.message}; unless an administrator corrects or undoes the change, the next "
        f"revalidation stops new mounts, at {due} or when a node or the Secret causes one"
    )
    return with_degraded(status, TRUE, REFUSED_AFTER_CHANGE, message, now)


def turn_seconds(artifact: ModelArtifact, artifacts: int) -> float:
    """Return how long after a change an artifact is tried; models that nodes have come first."""
    length = min(max(artifacts - _AT_ONCE, 0) * _SPACING_SECONDS, LONGEST_ROUND_SECONDS)
    place = hashlib.sha256(artifact.metadata.uid.encode()).digest()[0] / 256
    if not artifact.status.nodes.ready:
        place += 1
    return length * place / 2


def repeat_seconds(
    status: ArtifactStatus, failure: StepFailure, now: float, artifacts: int
) -> float:
    """Return how soon a failed check is repeated: the more artifacts there are, the later."""
    has_failed = failed_connection_check(status)
    delay = refusal_delay(status, failure, now) if has_failed else retry_delay(failure)
    return max(delay, min(artifacts, REFUSED_SECONDS))
