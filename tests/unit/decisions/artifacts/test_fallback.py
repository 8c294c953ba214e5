"""The retries, health and recovery of an artifact that fell back to its expected digest."""

from dataclasses import replace

import pytest

from gpustack_delivery.api_types.artifact import DigestSource, NodeCounts
from gpustack_delivery.decisions.artifacts.artifact_conditions import with_failure
from gpustack_delivery.decisions.artifacts.fallback import with_availability
from gpustack_delivery.decisions.artifacts.outcomes import Outcome, StepFailure
from gpustack_delivery.decisions.artifacts.resolution import ResolutionAction, Step
from gpustack_delivery.errors import ResolutionReason
from tests.unit.decisions.lifecycle import (
    COMMIT,
    DAY,
    DENIED,
    DIGEST,
    DOWN,
    HEALTHY,
    LISTING,
    OTHER,
    ArtifactLifecycle,
)

NO_COPY = "True/Resolved True/SourceUnavailable"


def fallen_back(**counts: int) -> ArtifactLifecycle:
    """Return an artifact that has just resolved to its `expectedDigest`, as the hub is down."""
    lifecycle = ArtifactLifecycle(expected=DIGEST).mark_resolving()
    lifecycle.conclude(DOWN)
    lifecycle.now += 60
    lifecycle.conclude(DOWN)
    count(lifecycle, **counts)
    return lifecycle


def count(lifecycle: ArtifactLifecycle, **counts: int) -> None:
    """Set the artifact's `status.nodes`, and update its conditions as the controller does."""
    status = replace(lifecycle.artifact.status, nodes=NodeCounts(**counts))
    status = with_availability(lifecycle.artifact.spec, status, lifecycle.now)
    lifecycle.artifact = replace(lifecycle.artifact, status=status)


def ask(lifecycle: ArtifactLifecycle, outcome: Outcome) -> float:
    """Skip to the next hub request, apply `outcome` as its result; return the seconds skipped."""
    wait = lifecycle.plan().wait_seconds or 0.0
    lifecycle.now += wait
    assert lifecycle.plan() == Step(ResolutionAction.RESOLVE)
    lifecycle.conclude(outcome)
    return wait


def test_a_fallback_ends_when_the_hub_lists_the_same_digest() -> None:
    """An artifact that fell back to its `expectedDigest` takes the hub's data once it is back.

    While a node fails to get the model, the hub is asked every minute.
    """
    lifecycle = fallen_back(failed=1)
    assert lifecycle.condition_summary == NO_COPY
    assert [ask(lifecycle, outcome) for outcome in (DOWN, DOWN, LISTING)] == [60, 60, 60]
    assert lifecycle.condition_summary == HEALTHY
    resolved = lifecycle.resolved
    assert resolved.digest_source == DigestSource.HUB
    assert resolved.revision == COMMIT
    assert resolved.file_count == 10
    assert resolved.size_bytes == 999
    assert lifecycle.plan().wait_seconds == DAY


def test_an_air_gapped_artifact_stays_healthy_and_asks_rarely() -> None:
    """While the hub stays down, the status is unchanged and the retry delay grows to a day."""
    lifecycle = fallen_back(ready=1)
    before = lifecycle.artifact.status
    waits = [ask(lifecycle, DOWN) for _ in range(40)]
    assert waits[0] == 120
    assert waits[-1] == DAY
    assert lifecycle.artifact.status == before
    assert lifecycle.condition_summary == HEALTHY


def test_a_fallback_is_degraded_while_no_node_has_a_copy() -> None:
    lifecycle = fallen_back()
    assert lifecycle.condition_summary == HEALTHY
    ask(lifecycle, DOWN)
    assert lifecycle.condition_summary == NO_COPY
    status = lifecycle.artifact.status
    assert with_availability(lifecycle.artifact.spec, status, lifecycle.now + 60) == status
    reworded = tuple(replace(one, message="other words") for one in status.conditions)
    lifecycle.artifact = replace(lifecycle.artifact, status=replace(status, conditions=reworded))
    count(lifecycle, ready=1)
    assert lifecycle.condition_summary == HEALTHY
    count(lifecycle)
    assert lifecycle.condition_summary == NO_COPY


@pytest.mark.parametrize("keeps", [False, True])
def test_a_refusal_does_not_revoke_a_fallback(*, keeps: bool) -> None:
    """It only becomes Degraded, so an air-gapped cluster that gets a mirror keeps running."""
    lifecycle = fallen_back(ready=1)
    lifecycle.keeps_refused = keeps
    before = lifecycle.resolved
    assert [ask(lifecycle, DENIED) for _ in range(3)] == [120, 600, 600]
    count(lifecycle, ready=2)
    assert lifecycle.condition_summary == "True/Resolved True/AccessDenied"
    assert lifecycle.resolved == before
    ask(lifecycle, LISTING)
    assert lifecycle.condition_summary == HEALTHY


@pytest.mark.parametrize("fell_back", [False, True])
@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (replace(LISTING, manifest_digest=OTHER), "DigestMismatch"),
        (
            StepFailure(ResolutionReason.EMPTY_MANIFEST, "the patterns keep no file"),
            "EmptyManifest",
        ),
    ],
)
def test_other_files_revoke_until_the_hub_lists_the_expected_ones(
    answer: Outcome, reason: str, *, fell_back: bool
) -> None:
    lifecycle = ArtifactLifecycle(expected=DIGEST).mark_resolving()
    if fell_back:
        lifecycle = fallen_back(ready=1)
    lifecycle.conclude(answer)
    assert lifecycle.condition_summary == f"False/{reason} True/{reason}"
    no_secret = StepFailure(ResolutionReason.SECRET_NOT_FOUND, "there is no such Secret")
    for failure in (DOWN, DOWN, DOWN, DENIED, no_secret, DOWN, DOWN, DOWN):
        ask(lifecycle, failure)
        count(lifecycle, ready=1)
        assert lifecycle.condition_summary == f"False/{reason} True/{failure.reason}"
    ask(lifecycle, LISTING)
    assert lifecycle.condition_summary == HEALTHY


def test_a_mismatch_that_release_0_6_stored_revokes_although_the_hub_is_away() -> None:
    lifecycle = fallen_back(ready=1)
    mismatch = StepFailure(ResolutionReason.DIGEST_MISMATCH, "the hub lists another digest")
    status = with_failure(lifecycle.artifact.status, mismatch, lifecycle.now)
    lifecycle.artifact = replace(lifecycle.artifact, status=status)
    for _ in range(3):
        ask(lifecycle, DOWN)
        assert lifecycle.condition_summary == "False/DigestMismatch True/SourceUnavailable"


def test_a_waiting_pod_does_not_shorten_the_hubs_retry_after() -> None:
    lifecycle = fallen_back(failed=1)
    reason = ResolutionReason.SOURCE_UNAVAILABLE
    ask(lifecycle, StepFailure(reason, "HTTP 429", answered=True, pause_seconds=300))
    assert ask(lifecycle, LISTING) == 300


def test_a_new_worker_retries_the_hub_at_once() -> None:
    lifecycle = fallen_back()
    lifecycle.now = lifecycle.now + 30 * DAY
    lifecycle.schedule = None
    assert ask(lifecycle, LISTING) == 0
    assert lifecycle.resolved.digest_source is DigestSource.HUB
