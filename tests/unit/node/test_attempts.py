"""Attempts: concurrent mounts, fallback to the next artifact, failures and backoff."""

from __future__ import annotations

import threading

import pytest

from gpustack_delivery.errors import AttemptFault, FailureReason, HubFault, ResolutionReason
from gpustack_delivery.redaction import Token
from gpustack_delivery.vocabulary.manifest import ManifestEntry
from spec_tests.waiting import eventually
from tests.unit.node.stage import Stage


def test_concurrent_mounts_join_one_attempt_and_bring_their_own_credentials(stage: Stage) -> None:
    """One listing and one download, with the newest token of the artifact that asked first."""
    digest = stage.artifact()
    stage.artifact("copy", "team-b", repository="other/copy")
    stage.hub.gate.clear()
    stage.start()
    eventually(lambda: stage.publish(digest, token="first")[0] == "ABORTED")
    assert stage.publish(digest, "u2", namespace="team-b", name="copy", token="b")[0] == "ABORTED"
    assert stage.publish(digest, token="rotated")[0] == "ABORTED"
    eventually(lambda: stage.hub.fetching == 1, "the download")
    stage.hub.gate.set()
    stage.mounted(digest)
    assert [repository for repository, _, _ in stage.hub.listed] == ["org/name"]
    assert set(stage.hub.tokens) == {Token("rotated")}


def test_a_refused_artifact_falls_back_to_the_next(stage: Stage) -> None:
    """Tokens never cross: each source is listed with its own."""
    digest = stage.artifact()
    stage.artifact("copy", "team-b", repository="other/copy")
    entered = stage.hub.gate
    seen: list[Token | None] = []

    def judge(token: Token | None) -> HubFault | None:
        seen.append(token)
        if token == Token("bad"):
            entered.wait(20)
            return HubFault(ResolutionReason.ACCESS_DENIED, "HTTP 403")
        return None

    stage.hub.fault_of_token = judge
    entered.clear()
    stage.start()
    eventually(lambda: stage.publish(digest, token="bad")[0] == "ABORTED")
    assert (
        stage.publish(digest, "u2", namespace="team-b", name="copy", token="good")[0] == "ABORTED"
    )
    entered.set()
    stage.mounted(digest, "u2", namespace="team-b", name="copy")
    assert seen == [Token("bad"), Token("good")]
    assert [repository for repository, _, _ in stage.hub.listed] == ["org/name", "other/copy"]


def test_the_next_artifact_needs_no_second_reservation(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A gated repository is listed for everybody and refuses its files, when room is reserved."""
    files = {"weights": b"w" * 6000}
    digest = stage.artifact(files=files)
    stage.artifact("copy", "team-b", repository="other/copy", files=files)
    stage.disk.total_bytes = 10_000
    both_asked, fetch = threading.Event(), stage.hub.fetch

    def gated(targets: object, workspace: object, **terms: object) -> None:
        both_asked.wait(20)
        if terms["credential"]() == Token("not accepted"):  # type: ignore[operator]
            raise AttemptFault(FailureReason.ACCESS_DENIED, "HTTP 403")
        fetch(targets, workspace, **terms)  # type: ignore[arg-type]

    monkeypatch.setattr(stage.hub, "fetch", gated)
    stage.start()
    eventually(lambda: stage.publish(digest, token="not accepted")[0] == "ABORTED")
    other = {"namespace": "team-b", "name": "copy", "token": "accepted"}
    assert stage.publish(digest, "u2", **other)[0] == "ABORTED"
    both_asked.set()
    stage.mounted(digest, "u2", **other)


def test_a_listing_that_is_not_there_has_its_reason(stage: Stage) -> None:
    """The commit does not hold what the artifact was resolved to; no repository is named."""
    digest = stage.artifact()
    gone = HubFault(ResolutionReason.REVISION_NOT_FOUND, "HTTP 404", detail="https://hub/org/name")
    stage.hub.listing_fault = gone
    stage.start()
    eventually(lambda: "failed, IntegrityMismatch: " in stage.publish(digest)[1], "the failure")
    eventually(lambda: stage.model(digest).get("reason") == "IntegrityMismatch")
    assert "org/name" not in str(stage.status())


SHA = "sha256:" + "0" * 64


@pytest.mark.parametrize(
    "entries",
    [
        [("private", 1, "md5:0")],
        [("private", -1, SHA)],
        [("private\n", 1, SHA)],
        [("../private", 1, SHA)],
        [("private\udcff", 1, SHA)],
        [("private", 1, SHA), ("private", 1, SHA)],
        [("private", 1, SHA), ("private/x", 1, SHA)],
    ],
)
def test_no_file_name_of_a_listing_leaves_the_log(
    stage: Stage,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    entries: list[tuple[str, int, str]],
) -> None:
    """The status is visible cluster-wide, and the file names belong to one tenant."""
    digest = stage.artifact()
    monkeypatch.setattr(
        stage.hub, "list_tree", lambda *_: tuple(ManifestEntry(*one) for one in entries)
    )
    stage.start()
    eventually(lambda: stage.publish(digest)[0] == "UNAVAILABLE", "the failure")
    eventually(lambda: stage.model(digest).get("state") == "Failed")
    said = stage.publish(digest)[1] + str(stage.status())
    assert ("failed, IntegrityMismatch: " in said, "private" in said) == (True, False)
    assert "private" in caplog.text


def test_a_mount_published_before_stays_mountable_under_an_invalid_spec(stage: Stage) -> None:
    """No download starts, and the reason is said in the answer and in the status."""
    digest = stage.artifact()
    other = stage.artifact("other", repository="org/other", files={"a": b"other"})
    stage.start()
    stage.mounted(digest)
    stage.configure(generation=2, download={"concurrency": 0})
    eventually(lambda: stage.condition("Ready").get("reason") == "InvalidConfiguration")
    assert stage.status()["observedGeneration"] == 2
    assert stage.publish(digest, "u2") == ("OK", "")
    code, message = stage.publish(other, "u3", name="other")
    assert (code, "InvalidRequest" in message) == ("UNAVAILABLE", True)
    eventually(lambda: stage.model(other).get("reason") == "InvalidRequest")
    assert stage.publish(other, "u3", name="other") == (code, message)
    assert (
        stage.metric('gpustack_model_manager_materializations_total{result="InvalidRequest"}') == 1
    )
    stage.configure(generation=3)
    eventually(lambda: stage.condition("Ready").get("reason") == "Serving")
    stage.mounted(other, "u3", name="other")


def test_a_credential_that_was_not_refused_is_tried_as_soon_as_it_may(stage: Stage) -> None:
    """Backoff is per digest; the Pod that caused it must not starve the others."""
    digest = stage.artifact()
    stage.artifact("copy", "team-b", repository="other/copy")
    good = {"namespace": "team-b", "name": "copy", "token": "good"}
    stage.hub.fault_of_token = lambda token: (
        None if token == Token("good") else HubFault(ResolutionReason.ACCESS_DENIED, "HTTP 403")
    )
    stage.start()
    eventually(lambda: stage.publish(digest)[0] == "UNAVAILABLE", "the refusal")
    code, message = stage.publish(digest, "u2", **good)
    assert (code, "AccessDenied" in message, "has not been refused" in message) == (
        "UNAVAILABLE",
        True,
        True,
    )
    assert "has not been refused" not in stage.publish(digest)[1]
    stage.clock.advance(61)
    eventually(lambda: stage.model(digest).get("state") == "Ready", "a published tree")
