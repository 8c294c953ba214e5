"""Resolution of expected digests, claims, images and unknown sources."""

from __future__ import annotations

from dataclasses import replace

from gpustack_delivery.decisions.outcomes import SecretLookup, StepFailure, StepSuccess
from gpustack_delivery.decisions.resolution import ResolutionAction, Step
from gpustack_delivery.errors import ResolutionReason
from gpustack_delivery.vocabulary.artifact import RESOLVED, DigestSource, Resolved
from gpustack_delivery.vocabulary.conditions import find
from tests.unit.decisions.lifecycle import (
    CLAIM,
    DAY,
    DENIED,
    DIGEST,
    DOWN,
    HEALTHY,
    IMAGE,
    LISTING,
    NO_SECRET,
    OTHER,
    UNREADABLE,
    ArtifactLifecycle,
    settled,
)


def test_expected_digest_mismatch() -> None:
    """A listing that differs from the expected digest names both, and is asked again later."""
    life = ArtifactLifecycle(expected=OTHER).announce()
    assert life.conclude(LISTING).requeue_seconds == 600
    assert life.condition_summary == "False/DigestMismatch True/DigestMismatch"
    condition = find(life.artifact.status.conditions, RESOLVED)
    assert condition is not None
    assert DIGEST in condition.message
    assert OTHER in condition.message


def test_the_expected_digest_is_used_if_the_hub_is_unreachable() -> None:
    """Two outages a minute apart make the expected digest the resolution, with nothing else."""
    life = ArtifactLifecycle(expected=DIGEST).announce()
    assert life.conclude(DOWN).requeue_seconds == 60
    life.now += 20
    assert life.conclude(DOWN).requeue_seconds == 40
    life.now += 40
    life.conclude(DOWN)
    assert life.condition_summary == HEALTHY
    assert life.resolved == Resolved(1060, DIGEST, DigestSource.EXPECTED)
    life.now += DAY
    before = life.artifact.status
    assert life.plan() == Step(ResolutionAction.SETTLE, StepSuccess())
    life.conclude(StepSuccess())
    assert life.artifact.status == before


def test_an_expected_digest_still_needs_its_secret() -> None:
    """A missing Secret revokes the artifact, and its return restores it."""
    life = ArtifactLifecycle(expected=DIGEST).announce()
    life.conclude(DOWN)
    life.now += 60
    life.conclude(DOWN)
    anchored = life.artifact.status
    life.conclude(NO_SECRET)
    assert life.condition_summary == "False/SecretNotFound True/SecretNotFound"
    life.credential = SecretLookup("1")
    assert life.plan() == Step(ResolutionAction.SETTLE, StepSuccess())
    life.conclude(StepSuccess())
    assert life.condition_summary == HEALTHY
    assert life.resolved == anchored.resolved


def test_a_rate_limit_is_not_an_outage() -> None:
    """A 429 is waited out and restarts the minute of unreachability."""
    life = ArtifactLifecycle(expected=DIGEST).announce()
    limited = StepFailure(
        ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 429", answered=True, pause_seconds=301
    )
    for _ in range(3):
        assert life.conclude(limited).requeue_seconds == 301
        life.now += 301
    assert life.condition_summary == "False/SourceUnavailable True/SourceUnavailable"
    condition = find(life.artifact.status.conditions, RESOLVED)
    assert condition is not None
    assert condition.message.startswith("HTTP 429; the hub answers")
    assert life.conclude(DOWN).requeue_seconds == 60
    life.now += 59
    assert life.conclude(DOWN).requeue_seconds == 1
    life.conclude(limited)
    life.now += 60
    life.conclude(DOWN)
    life.now += 60
    life.conclude(DOWN)
    assert life.condition_summary == HEALTHY


def test_an_excessive_retry_after_is_capped() -> None:
    """Uncapped, it would look like a clock that was set back and cause an immediate retry."""
    limited = StepFailure(
        ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 429", answered=True, pause_seconds=1e9
    )
    for life in (ArtifactLifecycle().announce(), settled()):
        assert life.conclude(limited).requeue_seconds == 600
        assert life.plan() == Step(ResolutionAction.REST, wait_seconds=600)


def test_a_denial_restarts_the_outage_timer() -> None:
    """The hub must be unreachable for an uninterrupted minute."""
    life = ArtifactLifecycle(expected=DIGEST).announce()
    life.conclude(DOWN)
    life.now += 60
    life.conclude(DENIED)
    assert life.condition_summary == "False/AccessDenied True/AccessDenied"
    life.now += 600
    life.conclude(DOWN)
    assert life.condition_summary == "False/SourceUnavailable True/SourceUnavailable"
    life.now += 60
    life.conclude(DOWN)
    assert life.condition_summary == HEALTHY


def test_an_unreadable_secret_is_no_outage_of_the_hub() -> None:
    """A failure before any request does not count as the hub being unreachable."""
    life = ArtifactLifecycle(expected=DIGEST).announce()
    life.conclude(UNREADABLE)
    life.now += 3600
    life.conclude(DOWN)
    life.now += 59
    assert life.conclude(DOWN).requeue_seconds == 1
    assert life.condition_summary == "False/SourceUnavailable True/SourceUnavailable"


def test_an_expected_digest_is_revalidated_by_listing() -> None:
    """With an expected digest the check is a full listing, whose digest must be the same."""
    life = settled(expected=DIGEST)
    life.now += DAY
    assert life.plan().action is ResolutionAction.RELIST
    life.conclude(LISTING)
    assert life.resolved.last_validated_time == life.now
    changed = replace(LISTING, manifest_digest=OTHER)
    life.conclude(changed)
    assert life.condition_summary == "True/Resolved True/DigestMismatch"
    life.now += 60
    life.conclude(changed)
    assert life.condition_summary == "False/DigestMismatch True/DigestMismatch"
    assert life.resolved.manifest_digest == DIGEST


def test_claim() -> None:
    """A claim resolves by existing, is revoked by not existing, and has no digest."""
    life = ArtifactLifecycle(CLAIM).announce()
    assert life.plan() == Step(ResolutionAction.FIND_CLAIM)
    missing = StepFailure(
        ResolutionReason.CLAIM_NOT_FOUND, "the claim w does not exist", from_hub=False
    )
    assert life.conclude(missing).requeue_seconds is None
    assert life.condition_summary == "False/ClaimNotFound True/ClaimNotFound"
    assert life.conclude(StepSuccess()).requeue_seconds is None
    assert life.condition_summary == HEALTHY
    assert life.resolved == Resolved(1000)
    assert life.conclude(UNREADABLE).requeue_seconds == 60
    assert life.condition_summary == "True/Resolved True/SourceUnavailable"


def test_image() -> None:
    """A pinned image resolves without a request."""
    life = ArtifactLifecycle(IMAGE).announce()
    assert life.plan() == Step(ResolutionAction.SETTLE, StepSuccess())
    assert life.conclude(StepSuccess()).requeue_seconds is None
    assert life.resolved == Resolved(1000)


def test_unknown_source() -> None:
    """A source of a newer version is reported, not guessed at."""
    life = ArtifactLifecycle({"ftp": {}}).announce()
    step = life.plan()
    assert isinstance(step.outcome, StepFailure)
    assert life.conclude(step.outcome).requeue_seconds is None
    assert life.condition_summary == "False/UnsupportedSource True/UnsupportedSource"
