"""The resolution state machine: resolving, revalidating, revoking and restoring."""

from dataclasses import replace
from itertools import cycle

import pytest

from gpustack_delivery.api_types.artifact import ArtifactStatus, DigestSource, Resolved
from gpustack_delivery.decisions.artifacts.outcomes import (
    Outcome,
    SecretLookup,
    StepFailure,
    StepSuccess,
)
from gpustack_delivery.decisions.artifacts.resolution import ResolutionAction, Schedule, Step
from gpustack_delivery.errors import ResolutionReason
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


def test_a_new_artifact_is_marked_resolving_before_any_request() -> None:
    lifecycle = ArtifactLifecycle()
    assert lifecycle.plan().action is ResolutionAction.MARK_RESOLVING
    lifecycle.mark_resolving()
    assert lifecycle.condition_summary == "Unknown/Resolving"
    assert lifecycle.artifact.status.observed_generation == 1
    assert lifecycle.plan() == Step(ResolutionAction.RESOLVE)


def test_the_first_listing_resolves_the_artifact() -> None:
    lifecycle = settled()
    assert lifecycle.condition_summary == HEALTHY
    assert lifecycle.resolved == Resolved(1000, DIGEST, DigestSource.HUB, COMMIT, 10, 999, 1000)
    assert lifecycle.plan() == Step(ResolutionAction.WAIT, wait_seconds=DAY)


@pytest.mark.parametrize(
    ("verdict", "delay"),
    [
        (ResolutionReason.REVISION_NOT_FOUND, 60),
        (ResolutionReason.ACCESS_DENIED, 60),
        (ResolutionReason.INVALID_MANIFEST, 600),
        (ResolutionReason.EMPTY_MANIFEST, 600),
        (ResolutionReason.MANIFEST_TOO_LARGE, 600),
    ],
)
def test_an_initial_denial_leaves_the_artifact_unresolved(
    verdict: ResolutionReason, delay: int
) -> None:
    """The retry comes after a minute if the denial may be temporary, and otherwise after ten."""
    lifecycle = ArtifactLifecycle().mark_resolving()
    conclusion = lifecycle.conclude(StepFailure(verdict, "why"))
    assert lifecycle.condition_summary == f"False/{verdict} True/{verdict}"
    assert conclusion.requeue_seconds == delay
    assert lifecycle.artifact.status.resolved is None
    lifecycle.now += 600
    assert lifecycle.plan().action is ResolutionAction.RESOLVE


@pytest.mark.parametrize("source", [HUB, {"oci": {"reference": "registry.example/a/b:v1"}}])
@pytest.mark.parametrize("way", ["revoked", "kept", "never resolved", "changing reasons"])
def test_a_refused_source_is_retried_less_often_over_time(source: dict, way: str) -> None:
    """The delay is one minute at first, in case of an outage, and grows to ten minutes."""
    lifecycle = ArtifactLifecycle(source, keeps_refused=way == "kept").mark_resolving()
    if way != "never resolved":
        lifecycle.conclude(LISTING)
    gone = StepFailure(ResolutionReason.REVISION_NOT_FOUND, "gone")
    third = gone if way == "changing reasons" else DENIED
    answers = cycle([DENIED, DENIED, third])
    delays = []
    for _ in range(50):
        delays.append(lifecycle.conclude(next(answers)).requeue_seconds or 0)
        lifecycle.now += delays[-1]
    assert delays[:10] == [60] * 10
    assert delays[40:] == [600] * 10
    lifecycle.conclude(LISTING)
    assert lifecycle.condition_summary == HEALTHY


def test_a_shorter_revalidation_interval_applies_at_once() -> None:
    lifecycle = settled()
    lifecycle.interval = 60
    lifecycle.now += 60
    assert lifecycle.plan().action is ResolutionAction.PROBE


def test_a_refused_source_is_kept_if_the_setting_is_keep() -> None:
    """With the refused-source Setting at Keep, an artifact that the hub denies is only Degraded.

    It recovers when the hub allows it again, and is revoked if the Setting returns to Revoke.
    """
    lifecycle = settled()
    lifecycle.keeps_refused = True
    assert lifecycle.conclude(DENIED).requeue_seconds == 60
    assert lifecycle.condition_summary == "True/Resolved True/AccessDenied"
    for _ in range(2):
        lifecycle.now += 600
        assert lifecycle.conclude(DENIED).requeue_seconds == 60
        assert lifecycle.condition_summary == "True/Resolved True/SourceRefused"
    lifecycle.conclude(StepSuccess())
    assert lifecycle.condition_summary == HEALTHY
    lifecycle.conclude(DENIED)
    lifecycle.now += 60
    lifecycle.conclude(DENIED)
    lifecycle.keeps_refused = False
    assert lifecycle.conclude(DENIED).requeue_seconds == 60
    lifecycle.now += 60
    lifecycle.conclude(DENIED)
    assert lifecycle.condition_summary == "False/AccessDenied True/AccessDenied"
    lifecycle.keeps_refused = True
    lifecycle.now += 600
    lifecycle.conclude(DENIED)
    assert lifecycle.condition_summary == "True/Resolved True/SourceRefused"


def test_a_refused_source_with_a_secret_is_revoked_all_the_same() -> None:
    """Even with the refused-source Setting at Keep, a denied private artifact is revoked.

    So is a public artifact whose digest no longer matches.
    """
    private = {"huggingFace": HUB["huggingFace"] | {"secretRef": {"name": "hf"}}}
    mismatch = StepFailure(ResolutionReason.DIGEST_MISMATCH, "other files")
    for source, refusal in ((private, DENIED), (HUB, mismatch)):
        lifecycle = ArtifactLifecycle(source, keeps_refused=True).mark_resolving()
        lifecycle.conclude(LISTING)
        lifecycle.conclude(refusal)
        lifecycle.now += 60
        lifecycle.conclude(refusal)
        assert lifecycle.condition_summary.startswith("False/"), refusal


def test_a_different_refusal_restarts_the_confirmation_period() -> None:
    lifecycle = settled()
    lifecycle.conclude(DENIED)
    lifecycle.now += 61
    lifecycle.conclude(StepFailure(ResolutionReason.REVISION_NOT_FOUND, "gone"))
    assert lifecycle.condition_summary == "True/Resolved True/RevisionNotFound"
    lifecycle.now += 10
    assert (
        lifecycle.conclude(StepFailure(ResolutionReason.REVISION_NOT_FOUND, "gone")).requeue_seconds
        == 50
    )
    assert lifecycle.condition_summary == "True/Resolved True/RevisionNotFound"
    lifecycle.now += 50
    lifecycle.conclude(StepFailure(ResolutionReason.REVISION_NOT_FOUND, "gone"))
    assert lifecycle.condition_summary == "False/RevisionNotFound True/RevisionNotFound"


@pytest.mark.parametrize(
    "refusal", [DOWN, UNREADABLE, StepFailure(ResolutionReason.INVALID_MANIFEST, "odd tree")]
)
def test_outages_never_revoke(refusal: StepFailure) -> None:
    lifecycle = settled()
    for _ in range(5):
        assert lifecycle.conclude(refusal).requeue_seconds == 60
        assert lifecycle.condition_summary == f"True/Resolved True/{refusal.reason}"
        lifecycle.now += 3600
    lifecycle.conclude(StepSuccess())
    assert lifecycle.condition_summary == HEALTHY


def test_missing_secret_revokes_at_once() -> None:
    """Deleting an artifact's Secret revokes it without the second check that a denial needs.

    When the Secret returns, access is checked at once.
    """
    lifecycle = settled(credential=SecretLookup("7"))
    lifecycle.credential = SecretLookup(refusal=NO_SECRET)
    assert lifecycle.plan() == Step(ResolutionAction.CONCLUDE, NO_SECRET)
    assert lifecycle.conclude(NO_SECRET).requeue_seconds == 600
    assert lifecycle.condition_summary == "False/SecretNotFound True/SecretNotFound"
    lifecycle.credential = SecretLookup("9")
    assert lifecycle.plan().action is ResolutionAction.PROBE
    lifecycle.conclude(StepSuccess())
    assert lifecycle.condition_summary == HEALTHY


def test_an_unreadable_secret_leaves_a_new_artifact_resolving() -> None:
    lifecycle = ArtifactLifecycle().mark_resolving()
    assert lifecycle.conclude(UNREADABLE).requeue_seconds == 60
    assert lifecycle.condition_summary == "Unknown/Resolving True/SourceUnavailable"


def test_a_restart_rechecks_only_private_and_unhealthy_artifacts() -> None:
    lifecycle = settled()
    lifecycle.schedule = None
    assert lifecycle.plan() == Step(ResolutionAction.WAIT, wait_seconds=DAY)
    lifecycle.conclude(DENIED)
    lifecycle.schedule = None
    assert lifecycle.plan().action is ResolutionAction.PROBE
    private = settled(credential=SecretLookup("7"))
    private.schedule = None
    assert private.plan().action is ResolutionAction.PROBE


def test_an_artifact_without_a_due_time_waits_for_a_change() -> None:
    lifecycle = ArtifactLifecycle().mark_resolving()
    lifecycle.schedule = Schedule(None, "")
    assert lifecycle.plan() == Step(ResolutionAction.WAIT)


def test_a_refusal_slightly_in_the_future_counts_as_new() -> None:
    """After the clock is set back a little, the check that confirms a denial is due in a minute."""
    lifecycle = settled()
    lifecycle.conclude(DENIED)
    lifecycle.now -= 500
    assert lifecycle.conclude(DENIED).requeue_seconds == 60


@pytest.mark.parametrize("last", [LISTING, DENIED, DOWN])
def test_a_clock_that_was_set_back_postpones_nothing(last: Outcome) -> None:
    lifecycle = ArtifactLifecycle(now=400 * DAY).mark_resolving()
    lifecycle.conclude(LISTING)
    lifecycle.conclude(last)
    lifecycle.now = DAY
    assert lifecycle.plan().action is ResolutionAction.PROBE
    lifecycle.conclude(StepSuccess())
    assert lifecycle.plan().wait_seconds == lifecycle.interval


@pytest.mark.parametrize(
    ("left", "action"),
    [(True, ResolutionAction.PROBE), (False, ResolutionAction.RESOLVE)],
    ids=["facts", "nothing"],
)
def test_a_cleared_status_is_rebuilt_at_once(action: ResolutionAction, *, left: bool) -> None:
    """If an artifact's conditions are erased, the hub is asked before revalidation is due."""
    lifecycle = settled()
    resolved = lifecycle.resolved if left else None
    lifecycle.artifact = replace(lifecycle.artifact, status=ArtifactStatus(resolved=resolved))
    assert lifecycle.plan().action is ResolutionAction.MARK_RESOLVING
    lifecycle.mark_resolving()
    assert lifecycle.plan().action is action


def test_a_refusal_noted_ahead_of_the_clock_is_confirmed() -> None:
    """After the clock is set far back, a second denial still revokes the artifact.

    If it is set back only by seconds, the second denial comes too early to confirm the first.
    """
    lifecycle = ArtifactLifecycle(now=400 * DAY).mark_resolving()
    lifecycle.conclude(LISTING)
    lifecycle.conclude(DENIED)
    lifecycle.now -= 30
    lifecycle.conclude(DENIED)
    assert lifecycle.condition_summary == "True/Resolved True/AccessDenied"
    lifecycle.now = DAY
    lifecycle.conclude(DENIED)
    assert lifecycle.condition_summary == "False/AccessDenied True/AccessDenied"


def test_conditions_carry_the_generation() -> None:
    status = settled().artifact.status
    assert {condition.observed_generation for condition in status.conditions} == {1}
