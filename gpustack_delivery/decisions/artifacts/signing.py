"""Keeps an artifact unresolved unless a signer whom its namespace trusts has signed it.

The condition Signed names who signed the artifact's digest, which never changes, so a signature is
verified once. Whether that signer still counts is decided here, without a request: no outage
keeps an artifact resolved against the policy. `plan` and `conclude` wrap those of `resolution`.
"""

from __future__ import annotations

from dataclasses import replace

from gpustack_delivery.decisions.artifacts.artifact_conditions import with_revocation
from gpustack_delivery.decisions.artifacts.outcomes import Outcome, ResolvedRevision, StepFailure
from gpustack_delivery.decisions.artifacts.resolution import (
    REFUSED_SECONDS,
    UNAVAILABLE_SECONDS,
    Conclusion,
    ResolutionAction,
    Step,
)
from gpustack_delivery.errors import ResolutionReason
from gpustack_delivery.signatures.policy import SignatureRequirement
from gpustack_delivery.vocabulary.artifact import SIGNED, ArtifactStatus, ModelArtifact
from gpustack_delivery.vocabulary.conditions import TRUE, Condition, assign, find
from gpustack_delivery.vocabulary.settings import SIGNATURE_POLICY
from gpustack_delivery.vocabulary.sources import HubSource


def is_met(requirement: SignatureRequirement | None, status: ArtifactStatus) -> bool:
    """Say whether an artifact needs no signature, or has one that counts."""
    return requirement is None or _signer(status) in {one.label for one in requirement.signers}


def plan(artifact: ModelArtifact, requirement: SignatureRequirement | None, step: Step) -> Step:
    """Return the step to take in place of the one that resolution has planned."""
    if requirement is None or is_met(requirement, artifact.status):
        return step
    if artifact.status.is_resolved or requirement.fault:
        return Step(ResolutionAction.CONCLUDE, _refusal(artifact, requirement))
    return Step(ResolutionAction.RELIST) if step.action is ResolutionAction.PROBE else step


def conclude(
    artifact: ModelArtifact,
    requirement: SignatureRequirement | None,
    outcome: Outcome,
    conclusion: Conclusion,
    now: float,
) -> Conclusion:
    """Return resolution's conclusion with the signer, or a revocation if that is not trusted.

    Args:
        artifact: the artifact as stored.
        requirement: that of its namespace after the step, which may have taken minutes.
        outcome: the step's result.
        conclusion: what resolution makes of it.
        now: seconds since the epoch.
    """
    status, signer = conclusion.status, _signer(artifact.status)
    if isinstance(outcome, ResolvedRevision) and outcome.manifest_digest == status.digest:
        signer = outcome.signer or signer
    status = _with_signer(status, signer, now)
    failure = outcome if isinstance(outcome, StepFailure) else None
    unsigned = failure is not None and failure.reason is ResolutionReason.NOT_SIGNED
    if not unsigned and (is_met(requirement, status) or not status.is_resolved):
        return replace(conclusion, status=status)
    refusal = failure or _refusal(artifact, requirement or SignatureRequirement())
    # From the stored status, so that an expected digest never becomes the resolution.
    stored = replace(artifact.status, observed_generation=status.observed_generation)
    return Conclusion(with_revocation(stored, refusal, now), _delay(artifact, requirement, refusal))


def _delay(
    artifact: ModelArtifact, requirement: SignatureRequirement | None, refusal: StepFailure
) -> float | None:
    if not isinstance(artifact.spec.source, HubSource):
        return None
    if refusal.reason is ResolutionReason.SOURCE_UNAVAILABLE:
        return min(max(UNAVAILABLE_SECONDS, refusal.pause_seconds), REFUSED_SECONDS)
    unchecked = refusal.reason is ResolutionReason.NOT_SIGNED and not refusal.from_hub
    return 0.0 if unchecked and not (requirement and requirement.fault) else REFUSED_SECONDS


def _refusal(artifact: ModelArtifact, requirement: SignatureRequirement) -> StepFailure:
    message = "this namespace takes only signed models, and "
    if requirement.fault:
        message = (
            "nothing resolves until an administrator corrects the Setting "
            f"{SIGNATURE_POLICY.name}, which {requirement.fault}"
        )
    elif not isinstance(artifact.spec.source, HubSource):
        message += "a claim or an image cannot be checked: use a hub, a bucket or a registry"
    elif signer := _signer(artifact.status):
        message += f"no longer trusts {signer}; the source is asked for another signature"
    else:
        message += "the source has yet to show a signature"
    return StepFailure(ResolutionReason.NOT_SIGNED, message, from_hub=False)


def _signer(status: ArtifactStatus) -> str:
    signed = find(status.conditions, SIGNED)
    listed = status.resolved is not None and status.resolved.revision
    return signed.message if listed and signed is not None and signed.status == TRUE else ""


def _with_signer(status: ArtifactStatus, signer: str, now: float) -> ArtifactStatus:
    if not signer:
        return replace(status, conditions=tuple(c for c in status.conditions if c.type != SIGNED))
    signed = Condition(SIGNED, TRUE, "Verified", signer)
    signed = replace(signed, observed_generation=status.observed_generation)
    return replace(status, conditions=assign(status.conditions, signed, now=now))
