"""Resolution of expected digests, claims, images and unknown sources."""

from gpustack_delivery.api_types.artifact import RESOLVED, Resolved
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.decisions.artifacts.outcomes import SecretLookup, StepFailure, StepSuccess
from gpustack_delivery.decisions.artifacts.resolution import ResolutionAction, Step
from gpustack_delivery.errors import ResolutionReason
from tests.unit.decisions.lifecycle import (
    CLAIM,
    DIGEST,
    DOWN,
    HEALTHY,
    IMAGE,
    NO_SECRET,
    UNREADABLE,
    ArtifactLifecycle,
    settled,
)


def test_an_expected_digest_still_needs_its_secret() -> None:
    """A missing Secret revokes the artifact, and its return restores it."""
    lifecycle = ArtifactLifecycle(expected=DIGEST).mark_resolving()
    lifecycle.conclude(DOWN)
    lifecycle.now += 60
    lifecycle.conclude(DOWN)
    before = lifecycle.artifact.status
    lifecycle.conclude(NO_SECRET)
    assert lifecycle.condition_summary == "False/SecretNotFound True/SecretNotFound"
    lifecycle.credential = SecretLookup("1")
    assert lifecycle.plan() == Step(ResolutionAction.RESOLVE)
    lifecycle.conclude(DOWN)
    assert lifecycle.condition_summary == HEALTHY
    assert lifecycle.resolved == before.resolved


def test_a_rate_limit_is_not_an_outage() -> None:
    """An artifact falls back to `expectedDigest` after a minute of hub outage, but not of 429s.

    A 429 during an outage starts that minute again.
    """
    lifecycle = ArtifactLifecycle(expected=DIGEST).mark_resolving()
    limited = StepFailure(
        ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 429", answered=True, pause_seconds=301
    )
    for _ in range(3):
        assert lifecycle.conclude(limited).requeue_seconds == 301
        lifecycle.now += 301
    assert lifecycle.condition_summary == "False/SourceUnavailable True/SourceUnavailable"
    condition = find(lifecycle.artifact.status.conditions, RESOLVED)
    assert condition is not None
    assert condition.message.startswith("HTTP 429; the hub is reachable")
    assert lifecycle.conclude(DOWN).requeue_seconds == 60
    lifecycle.now += 59
    assert lifecycle.conclude(DOWN).requeue_seconds == 1
    lifecycle.conclude(limited)
    lifecycle.now += 60
    lifecycle.conclude(DOWN)
    lifecycle.now += 60
    lifecycle.conclude(DOWN)
    assert lifecycle.condition_summary == HEALTHY


def test_an_excessive_retry_after_is_capped() -> None:
    """A huge Retry-After delays the next attempt by ten minutes.

    Without the cap, it would look like a clock that was set back and cause an immediate retry.
    """
    limited = StepFailure(
        ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 429", answered=True, pause_seconds=1e9
    )
    for lifecycle in (ArtifactLifecycle().mark_resolving(), settled()):
        assert lifecycle.conclude(limited).requeue_seconds == 600
        assert lifecycle.plan() == Step(ResolutionAction.WAIT, wait_seconds=600)


def test_an_unreadable_secret_is_no_outage_of_the_hub() -> None:
    """A failure before any request does not count as the hub being unreachable."""
    lifecycle = ArtifactLifecycle(expected=DIGEST).mark_resolving()
    lifecycle.conclude(UNREADABLE)
    lifecycle.now += 3600
    lifecycle.conclude(DOWN)
    lifecycle.now += 59
    assert lifecycle.conclude(DOWN).requeue_seconds == 1
    assert lifecycle.condition_summary == "False/SourceUnavailable True/SourceUnavailable"


def test_a_claim_is_resolved_while_it_exists() -> None:
    lifecycle = ArtifactLifecycle(CLAIM).mark_resolving()
    assert lifecycle.plan() == Step(ResolutionAction.FIND_CLAIM)
    missing = StepFailure(
        ResolutionReason.CLAIM_NOT_FOUND, "the claim w does not exist", from_source=False
    )
    assert lifecycle.conclude(missing).requeue_seconds is None
    assert lifecycle.condition_summary == "False/ClaimNotFound True/ClaimNotFound"
    assert lifecycle.conclude(StepSuccess()).requeue_seconds is None
    assert lifecycle.condition_summary == HEALTHY
    assert lifecycle.resolved == Resolved(1000)
    assert lifecycle.conclude(UNREADABLE).requeue_seconds == 60
    assert lifecycle.condition_summary == "True/Resolved True/SourceUnavailable"


def test_a_pinned_image_resolves_without_a_request() -> None:
    lifecycle = ArtifactLifecycle(IMAGE).mark_resolving()
    assert lifecycle.plan() == Step(ResolutionAction.CONCLUDE, StepSuccess())
    assert lifecycle.conclude(StepSuccess()).requeue_seconds is None
    assert lifecycle.resolved == Resolved(1000)


def test_an_unknown_source_is_reported() -> None:
    lifecycle = ArtifactLifecycle({"ftp": {}}).mark_resolving()
    step = lifecycle.plan()
    assert isinstance(step.outcome, StepFailure)
    assert lifecycle.conclude(step.outcome).requeue_seconds is None
    assert lifecycle.condition_summary == "False/UnsupportedSource True/UnsupportedSource"
