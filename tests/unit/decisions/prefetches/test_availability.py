"""A prefetch's status: counts, minReady and four conditions."""

from dataclasses import replace
from typing import Any

import pytest

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.api_types.node_store import ModelState
from gpustack_delivery.api_types.prefetch import ModelPrefetch, PrefetchStatus
from gpustack_delivery.decisions.prefetches.availability import TargetState, TargetSummary, describe
from tests.unit.decisions.builders import NOW, artifact, claimed, entry, prefetch

READY = TargetState.READY
WAITING = TargetState.WAITING
FAILED = TargetState.FAILED
LAPSED = TargetState.LAPSED
TTL = {"ttlAfterLastUse": "48h"}
FAILURE = entry(ModelState.FAILED, reason="DigestMismatch", message="a file differs")


def summary(
    *states: TargetState, problem: str = "", of: ModelArtifact | None = None
) -> TargetSummary:
    """Return the summary of a prefetch whose target nodes n0, n1, … are in these states."""
    named = {f"n{number}": state for number, state in enumerate(states)}
    entries = {name: FAILURE for name, found in named.items() if found is FAILED}
    return TargetSummary(of or artifact(), named, entries, problem)


def condition(status: PrefetchStatus, kind: str) -> tuple[str, str, str]:
    """Return a condition's status, reason and message."""
    found = find(status.conditions, kind)
    assert found is not None
    return found.status, found.reason, found.message


@pytest.mark.parametrize(
    ("found", "progressing"),
    [
        (summary(READY, READY), ("False", "Delivered", "2 of 2 nodes are ready")),
        (summary(READY, LAPSED), ("False", "Delivered", "1 of 2 nodes are ready")),
        (summary(READY, WAITING), ("True", "Delivering", "1 of 2 nodes are ready")),
        (summary(READY, FAILED), ("True", "Delivering", "1 of 2 nodes are ready")),
        (summary(problem="both"), ("False", "PlacementInvalid", "both")),
        (
            summary(),
            ("False", "NoTargets", "no node is a target; nothing is delivered until one is"),
        ),
        (
            summary(WAITING, of=artifact(digest="", status="False")),
            ("True", "Delivering", "waiting for the ModelArtifact to resolve: Why"),
        ),
        (
            summary(
                WAITING, of=replace(artifact(), status=replace(artifact().status, conditions=()))
            ),
            ("True", "Delivering", "waiting for the ModelArtifact to resolve"),
        ),
        (
            summary(WAITING, of=claimed()),
            (
                "True",
                "Delivering",
                "an artifact from a claim or an image is never delivered to nodes",
            ),
        ),
    ],
)
def test_progressing_says_whether_delivery_is_under_way_and_why_not(
    found: TargetSummary, progressing: tuple[str, str, str]
) -> None:
    assert condition(describe(prefetch(), found, NOW), "Progressing") == progressing


@pytest.mark.parametrize(
    ("min_ready", "states", "reached"),
    [
        (0, (READY, READY), True),
        (0, (READY, WAITING), False),
        (1, (READY, WAITING), True),
        (2, (READY, WAITING), False),
        (9, (READY, READY), True),
        (0, (), False),
    ],
)
def test_available_needs_min_ready_nodes(
    min_ready: int, states: tuple[TargetState, ...], *, reached: bool
) -> None:
    """A minReady of 0, or above the number of target nodes, requires all of them to be ready.

    A prefetch without target nodes is not Available.
    """
    status, reason, _ = condition(
        describe(prefetch(minReady=min_ready), summary(*states), NOW), "Available"
    )
    if reached:
        assert status == "True"
        assert reason == "MinReadyReached"
    else:
        assert status == "False"
        assert reason == "NotEnoughNodes"


def test_a_missing_artifact_shows_in_three_conditions() -> None:
    """Progressing, Available and Degraded say ArtifactMissing. No node counts as downloading."""
    missing = TargetSummary(None, {"n0": WAITING}, {})
    status = describe(prefetch(), missing, NOW)
    assert status.desired_nodes == 1
    assert status.downloading_nodes == 0
    assert condition(status, "Progressing")[:2] == ("False", "ArtifactMissing")
    assert condition(status, "Available")[:2] == ("False", "ArtifactMissing")
    assert condition(status, "Degraded")[:2] == ("True", "ArtifactMissing")


def test_degraded_names_nodes_and_reasons() -> None:
    """The message lists the first three failures and counts the rest."""
    status = describe(prefetch(), summary(READY), NOW)
    assert condition(status, "Degraded")[:2] == ("False", "NoFailures")
    one = condition(describe(prefetch(), summary(READY, FAILED), NOW), "Degraded")
    assert one == ("True", "NodeFailed", "n1: DigestMismatch: a file differs")
    many = condition(describe(prefetch(), summary(*[FAILED] * 5), NOW), "Degraded")[2]
    assert many.endswith("n2: DigestMismatch: a file differs; and 2 more nodes")
    silent = TargetSummary(artifact(), {"n0": FAILED}, {"n0": entry(ModelState.FAILED)})
    assert condition(describe(prefetch(), silent, NOW), "Degraded")[2] == "n0: failed"


@pytest.mark.parametrize(
    ("spec", "states", "status", "reason", "words"),
    [
        ({}, (READY, WAITING), "False", "NoLapsedCopies", "no copy lapsed"),
        ({}, (READY, LAPSED), "True", "RetentionTTLExpired", "1 of 2 target node copies lapsed"),
        ({"minReady": 1}, (READY, LAPSED), "False", "NoShortfall", "1 of 2 target node copies"),
        ({}, (READY, LAPSED, WAITING), "False", "ShortfallBeyondLapse", "1 of 3 target node"),
        ({}, (READY, LAPSED, FAILED), "False", "ShortfallBeyondLapse", "1 of 3 target node"),
        (
            {"minReady": 2},
            (READY, LAPSED, WAITING),
            "True",
            "RetentionTTLExpired",
            "retention.ttlAfterLastUse",
        ),
    ],
)
def test_lapsed_is_true_only_if_lapsed_copies_explain_the_shortfall(
    spec: dict[str, Any], states: tuple[TargetState, ...], status: str, reason: str, words: str
) -> None:
    found = condition(describe(prefetch(retention=TTL, **spec), summary(*states), NOW), "Lapsed")
    assert found[:2] == (status, reason)
    assert words in found[2]


def test_a_lapse_mentions_released_pins() -> None:

    def message(*, pinned: bool) -> str:
        subject = prefetch(retention={**TTL, "pinned": pinned})
        return condition(describe(subject, summary(LAPSED), NOW), "Lapsed")[2]

    assert message(pinned=True).endswith("; their pins were released")
    assert "pins" not in message(pinned=False)


def test_the_status_has_node_counts_and_the_observed_generation() -> None:
    status = describe(prefetch(), summary(READY, WAITING, WAITING, FAILED, LAPSED), NOW)
    assert status.desired_nodes == 5
    assert status.ready_nodes == 1
    assert status.downloading_nodes == 2
    assert status.lapsed_nodes == ("n4",)
    assert status.observed_generation == 1
    assert ModelPrefetch.from_wire({"status": status.to_wire()}).status == status


def test_the_status_is_stable() -> None:
    """Transition times are kept, so an unchanged prefetch is not written."""
    subject = prefetch()
    status = describe(subject, summary(READY, FAILED), NOW)
    assert describe(replace(subject, status=status), summary(READY, FAILED), NOW + 60) == status
