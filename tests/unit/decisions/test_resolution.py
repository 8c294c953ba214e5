"""The resolution state machine: resolving, revalidating, revoking and restoring."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gpustack_delivery.decisions.outcomes import Outcome, SecretLookup, StepFailure, StepSuccess
from gpustack_delivery.decisions.resolution import ResolutionAction, Schedule, Step
from gpustack_delivery.errors import ResolutionReason
from gpustack_delivery.vocabulary.artifact import ArtifactStatus, DigestSource, Resolved
from tests.unit.decisions.lifecycle import (
    COMMIT,
    DAY,
    DENIED,
    DIGEST,
    DOWN,
    HEALTHY,
    HUB,
    LISTING,
    NO_SECRET,
    UNREADABLE,
    ArtifactLifecycle,
    settled,
)


def test_announcement_comes_first() -> None:
    """Before any contact the artifact says that it is being resolved, and nothing else."""
    life = ArtifactLifecycle()
    assert life.plan().action is ResolutionAction.ANNOUNCE
    life.announce()
    assert life.condition_summary == "Unknown/Resolving"
    assert life.artifact.status.observed_generation == 1
    assert life.plan() == Step(ResolutionAction.RESOLVE)


def test_first_resolution() -> None:
    """A listing becomes the resolution, healthy, to be checked again after the interval."""
    life = settled()
    assert life.condition_summary == HEALTHY
    assert life.resolved == Resolved(1000, DIGEST, DigestSource.HUB, COMMIT, 10, 999, 1000)
    assert life.plan() == Step(ResolutionAction.REST, wait_seconds=DAY)


@pytest.mark.parametrize(
    "verdict",
    [
        ResolutionReason.REVISION_NOT_FOUND,
        ResolutionReason.ACCESS_DENIED,
        ResolutionReason.INVALID_MANIFEST,
        ResolutionReason.EMPTY_MANIFEST,
        ResolutionReason.MANIFEST_TOO_LARGE,
    ],
)
def test_first_refusal(verdict: ResolutionReason) -> None:
    """What the hub refuses at first is not resolved, and asked again in ten minutes."""
    life = ArtifactLifecycle().announce()
    conclusion = life.conclude(StepFailure(verdict, "why"))
    assert life.condition_summary == f"False/{verdict} True/{verdict}"
    assert conclusion.requeue_seconds == 600
    assert life.artifact.status.resolved is None
    life.now += 600
    assert life.plan().action is ResolutionAction.RESOLVE


def test_first_outage_is_retried_every_minute() -> None:
    """Without an expected digest there is no fallback."""
    life = ArtifactLifecycle().announce()
    for _ in range(3):
        assert life.conclude(DOWN).requeue_seconds == 60
        assert life.condition_summary == "False/SourceUnavailable True/SourceUnavailable"
        life.now += 60
    life.conclude(LISTING)
    assert life.condition_summary == HEALTHY


def test_probe_after_the_interval() -> None:
    """A healthy artifact is probed, and success moves the validation time alone."""
    life = settled()
    before = life.artifact.status
    life.now += DAY
    assert life.plan().action is ResolutionAction.PROBE
    life.conclude(StepSuccess())
    assert life.resolved == replace(before.resolved or life.resolved, last_validated_time=87400)
    assert life.artifact.status.conditions == before.conditions


def test_a_shorter_interval_holds_at_once() -> None:
    """A changed interval counts from the last check on, whatever was noted before."""
    life = settled()
    life.interval = 60
    life.now += 60
    assert life.plan().action is ResolutionAction.PROBE


def test_refusal_revokes_only_when_confirmed() -> None:
    """The first refusal degrades; the same a minute later revokes; success restores everything."""
    life = settled()
    before = life.resolved
    life.now += DAY
    assert life.conclude(DENIED).requeue_seconds == 60
    assert life.condition_summary == "True/Resolved True/AccessDenied"
    life.now += 30
    assert life.plan() == Step(ResolutionAction.REST, wait_seconds=30)
    assert life.conclude(DENIED).requeue_seconds == 30
    assert life.condition_summary == "True/Resolved True/AccessDenied"
    life.now += 30
    assert life.plan().action is ResolutionAction.PROBE
    assert life.conclude(DENIED).requeue_seconds == 600
    assert life.condition_summary == "False/AccessDenied True/AccessDenied"
    assert life.plan() == Step(ResolutionAction.REST, wait_seconds=600)
    life.now += 600
    life.conclude(StepSuccess())
    assert life.condition_summary == HEALTHY
    assert replace(life.resolved, last_validated_time=before.last_validated_time) == before


def test_a_refused_source_is_kept_if_the_setting_is_keep() -> None:
    """It stays mountable and says why, until the hub has it again or the Setting is taken back."""
    life = settled()
    life.keeps_refused = True
    assert life.conclude(DENIED).requeue_seconds == 60
    assert life.condition_summary == "True/Resolved True/AccessDenied"
    for _ in range(2):
        life.now += 600
        assert life.conclude(DENIED).requeue_seconds == 600
        assert life.condition_summary == "True/Resolved True/SourceRefused"
    life.conclude(StepSuccess())
    assert life.condition_summary == HEALTHY
    life.conclude(DENIED)
    life.now += 60
    life.conclude(DENIED)
    life.keeps_refused = False
    assert life.conclude(DENIED).requeue_seconds == 60
    life.now += 60
    life.conclude(DENIED)
    assert life.condition_summary == "False/AccessDenied True/AccessDenied"
    life.keeps_refused = True
    life.now += 600
    life.conclude(DENIED)
    assert life.condition_summary == "True/Resolved True/SourceRefused"


def test_a_refused_source_with_a_secret_is_revoked_all_the_same() -> None:
    """Keep applies neither to artifacts with a Secret nor to a digest mismatch."""
    private = {"huggingFace": HUB["huggingFace"] | {"secretRef": {"name": "hf"}}}
    mismatch = StepFailure(ResolutionReason.DIGEST_MISMATCH, "other files")
    for source, refusal in ((private, DENIED), (HUB, mismatch)):
        life = ArtifactLifecycle(source, keeps_refused=True).announce()
        life.conclude(LISTING)
        life.conclude(refusal)
        life.now += 60
        life.conclude(refusal)
        assert life.condition_summary.startswith("False/"), refusal


def test_another_reason_starts_its_own_minute() -> None:
    """A refusal of another kind must be confirmed by itself."""
    life = settled()
    life.conclude(DENIED)
    life.now += 61
    life.conclude(StepFailure(ResolutionReason.REVISION_NOT_FOUND, "gone"))
    assert life.condition_summary == "True/Resolved True/RevisionNotFound"
    life.now += 10
    assert (
        life.conclude(StepFailure(ResolutionReason.REVISION_NOT_FOUND, "gone")).requeue_seconds
        == 50
    )
    assert life.condition_summary == "True/Resolved True/RevisionNotFound"
    life.now += 50
    life.conclude(StepFailure(ResolutionReason.REVISION_NOT_FOUND, "gone"))
    assert life.condition_summary == "False/RevisionNotFound True/RevisionNotFound"


@pytest.mark.parametrize(
    "refusal", [DOWN, UNREADABLE, StepFailure(ResolutionReason.INVALID_MANIFEST, "odd tree")]
)
def test_outages_never_revoke(refusal: StepFailure) -> None:
    """However long the hub or the API fails, the artifact stays mountable."""
    life = settled()
    for _ in range(5):
        assert life.conclude(refusal).requeue_seconds == 60
        assert life.condition_summary == f"True/Resolved True/{refusal.reason}"
        life.now += 3600
    life.conclude(StepSuccess())
    assert life.condition_summary == HEALTHY


def test_missing_secret_revokes_at_once() -> None:
    """A Secret that is gone needs no confirmation; its return is noticed at once."""
    life = settled(credential=SecretLookup("7"))
    life.credential = SecretLookup(refusal=NO_SECRET)
    assert life.plan() == Step(ResolutionAction.SETTLE, NO_SECRET)
    assert life.conclude(NO_SECRET).requeue_seconds == 600
    assert life.condition_summary == "False/SecretNotFound True/SecretNotFound"
    life.credential = SecretLookup("9")
    assert life.plan().action is ResolutionAction.PROBE
    life.conclude(StepSuccess())
    assert life.condition_summary == HEALTHY


def test_missing_secret_before_the_first_resolution() -> None:
    """A Secret may come later than its artifact."""
    life = ArtifactLifecycle(credential=SecretLookup(refusal=NO_SECRET)).announce()
    life.conclude(NO_SECRET)
    assert life.condition_summary == "False/SecretNotFound True/SecretNotFound"
    life.credential = SecretLookup("1")
    assert life.plan().action is ResolutionAction.RESOLVE


def test_unreadable_secret_before_the_first_resolution() -> None:
    """An API that cannot be read says nothing about the artifact: it stays being resolved."""
    life = ArtifactLifecycle().announce()
    assert life.conclude(UNREADABLE).requeue_seconds == 60
    assert life.condition_summary == "Unknown/Resolving True/SourceUnavailable"


def test_a_changed_secret_is_used_at_once() -> None:
    """A new Secret version does not wait for the interval, nor for a pause after a refusal."""
    life = settled(credential=SecretLookup("7"))
    assert life.plan().action is ResolutionAction.REST
    life.credential = SecretLookup("8")
    assert life.plan().action is ResolutionAction.PROBE


def test_after_a_restart() -> None:
    """Healthy public sources wait for their turn, private and unhealthy ones are asked at once."""
    life = settled()
    life.schedule = None
    assert life.plan() == Step(ResolutionAction.REST, wait_seconds=DAY)
    life.conclude(DENIED)
    life.schedule = None
    assert life.plan().action is ResolutionAction.PROBE
    private = settled(credential=SecretLookup("7"))
    private.schedule = None
    assert private.plan().action is ResolutionAction.PROBE


def test_a_rested_artifact_without_due_time_waits_for_a_change() -> None:
    """A schedule without a due time causes no request."""
    life = ArtifactLifecycle().announce()
    life.schedule = Schedule(None, "")
    assert life.plan() == Step(ResolutionAction.REST)


def test_a_refusal_slightly_in_the_future_counts_as_new() -> None:
    """After the clock is set back, confirmation still takes one minute."""
    life = settled()
    life.conclude(DENIED)
    life.now -= 500
    assert life.conclude(DENIED).requeue_seconds == 60


@pytest.mark.parametrize("last", [LISTING, DENIED, DOWN])
def test_a_clock_that_was_set_back_postpones_nothing(last: Outcome) -> None:
    """A check that is due years ahead is made now."""
    life = ArtifactLifecycle(now=400 * DAY).announce()
    life.conclude(LISTING)
    life.conclude(last)
    life.now = DAY
    assert life.plan().action is ResolutionAction.PROBE
    life.conclude(StepSuccess())
    assert life.plan().wait_seconds == life.interval


@pytest.mark.parametrize(
    ("left", "action"),
    [(True, ResolutionAction.PROBE), (False, ResolutionAction.RESOLVE)],
    ids=["facts", "nothing"],
)
def test_a_cleared_status_is_rebuilt_at_once(action: ResolutionAction, *, left: bool) -> None:
    """The old schedule does not apply to it."""
    life = settled()
    resolved = life.resolved if left else None
    life.artifact = replace(life.artifact, status=ArtifactStatus(resolved=resolved))
    assert life.plan().action is ResolutionAction.ANNOUNCE
    life.announce()
    assert life.plan().action is action


def test_a_refusal_noted_ahead_of_the_clock_is_confirmed() -> None:
    """A transition time far in the future counts as past; a small skew is waited out."""
    life = ArtifactLifecycle(now=400 * DAY).announce()
    life.conclude(LISTING)
    life.conclude(DENIED)
    life.now -= 30
    life.conclude(DENIED)
    assert life.condition_summary == "True/Resolved True/AccessDenied"
    life.now = DAY
    life.conclude(DENIED)
    assert life.condition_summary == "False/AccessDenied True/AccessDenied"


def test_conditions_carry_the_generation() -> None:
    """Every condition has observedGeneration."""
    status = settled().artifact.status
    assert {condition.observed_generation for condition in status.conditions} == {1}
    assert ArtifactStatus().conditions == ()
