"""Retries by gRPC code, compared with a real kubelet."""

from itertools import pairwise

import pytest

from emulator.contracts import Json
from tests.emulator.csi_plugin import Refuse, Script, refuse_in_turn
from tests.emulator.kubelet_env import (
    event_summaries,
    kubelet_env,
    recorded,
    without_ids,
)

FILE = "32-csi-publish-retry-cadence"
CODES = (
    "ABORTED", "UNAVAILABLE", "PERMISSION_DENIED", "FAILED_PRECONDITION", "INVALID_ARGUMENT",
    "INTERNAL", "NOT_FOUND", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ALREADY_EXISTS",
    "UNAUTHENTICATED", "CANCELLED", "UNKNOWN", "UNIMPLEMENTED",
)  # fmt: skip


def always(code: str) -> Script:
    """Return a `Script` that fails every NodePublishVolume with this gRPC code."""

    def refuse(_: Json) -> None:
        raise Refuse(code)

    return Script(publish=refuse)


@pytest.mark.parametrize("code", CODES)
def test_retries_and_cleanup_by_code(code: str) -> None:
    """For each gRPC error, retry times, the event and the cleanup match a real kubelet's."""
    recording = recorded(FILE, code)
    with kubelet_env(always(code)) as env:
        env.add_driver()
        name = recording["events"][0]["involvedObject"]["name"]
        env.add_pod(name, csi={"volumeAttributes": {"fail": code}})
        env.advance(recording["observedForSeconds"])

        attempts = recording["publishAttemptsAtSeconds"]
        assert env.call_times("NodePublishVolume") == pytest.approx(attempts, abs=0.35)
        requests = [without_ids(call.request) for call in env.plugin.named("NodePublishVolume")]
        assert requests == [without_ids(recording["firstRequest"])] * len(attempts)

        pod = env.pod(name)
        assert pod["status"]["phase"] == recording["podPhase"]
        assert pod["status"]["containerStatuses"][0]["state"] == recording["containerWaiting"]
        (event,) = env.events(name)
        wanted = recording["events"][0]
        parts = (
            "reason",
            "message",
            "source",
            "count",
            "type",
            "reportingComponent",
            "reportingInstance",
        )
        assert {part: event[part] for part in parts} == {part: wanted[part] for part in parts}

        env.delete_pod(name)
        after = [without_ids(call.request) for call in env.plugin.named("NodeUnpublishVolume")]
        wanted_after = [
            without_ids(call["request"]) for call in recording["afterPodDelete"]["unpublishCalls"]
        ]
        assert after == wanted_after
        assert not env.has_pod(name)


def test_backoff_is_capped_at_two_minutes() -> None:
    """The back-off doubles up to two minutes and two seconds and stays there."""
    with kubelet_env(always("UNAVAILABLE")) as env:
        env.add_driver()
        env.add_pod("p")
        env.advance(700)
        gaps = [later - earlier for earlier, later in pairwise(env.call_times("NodePublishVolume"))]
        assert gaps[7:] == pytest.approx([64.1, 122.1, 122.1, 122.1, 122.1], abs=0.1)


def test_a_publish_succeeds_after_two_failures() -> None:
    """Two failures share one event; then the Pod starts with the recorded events."""
    recording = recorded(FILE, "ABORTED twice, then OK")
    with kubelet_env(Script(publish=refuse_in_turn("ABORTED", "ABORTED"))) as env:
        env.add_driver()
        env.add_pod("f-then-ok", csi={"volumeAttributes": {"fail": "ABORTED:2"}})
        env.advance(5)
        wanted = [call["secondsSinceStart"] for call in recording["calls"]]
        assert env.call_times("NodePublishVolume") == pytest.approx(wanted, abs=0.35)
        disks = [call.disk for call in env.plugin.named("NodePublishVolume")]
        assert disks == [call["onDiskAtCall"] for call in recording["calls"]]
        assert env.pod("f-then-ok")["status"]["phase"] == "Running"
        assert event_summaries(env.events("f-then-ok")) == event_summaries(recording["events"])


def test_a_failing_unpublish_keeps_the_pod() -> None:
    """NodeUnpublishVolume is retried until it succeeds, and only then is the Pod removed."""
    codes = ("ABORTED", "INTERNAL", "UNAVAILABLE", "PERMISSION_DENIED")
    name = (
        "NodeUnpublishVolume failing with "
        "ABORTED, INTERNAL, UNAVAILABLE, PERMISSION_DENIED, then OK"
    )
    recording = recorded(FILE, name)
    with kubelet_env(Script(unpublish=refuse_in_turn(*codes))) as env:
        env.add_driver()
        env.add_pod("p")
        env.delete_pod("p")
        env.advance(7)
        assert env.has_pod("p")
        env.advance(3)
        assert not env.has_pod("p")
        assert env.call_times("NodeUnpublishVolume") == pytest.approx(
            recording["attemptsAtSeconds"], abs=0.35
        )
        disks = [call.disk for call in env.plugin.named("NodeUnpublishVolume")]
        assert disks == [call["onDiskAtCall"] for call in recording["calls"]]
        assert [event["reason"] for event in env.events("p")].count("FailedMount") == 0
