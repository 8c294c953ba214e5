"""Attempts: concurrent mounts, fallback to the next artifact, failures and backoff."""

import os
import threading
from typing import Any

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import AttemptError, FailureReason, ResolutionReason, SourceError
from gpustack_delivery.node import attempts
from gpustack_delivery.node.attempt_state import SOURCE_TURN_SECONDS
from gpustack_delivery.redaction import Token
from spec_tests.waiting import eventually
from tests.unit.node.fake_hub import FakeOrigin
from tests.unit.node.harness import NodeHarness

SHA = "sha256:" + "0" * 64
TEAM_B = {"namespace": "team-b", "name": "copy"}


def test_concurrent_mounts_join_one_attempt_and_bring_their_own_credentials(
    node: NodeHarness,
) -> None:
    digest = node.add_artifact(secret="hub")
    node.add_artifact("copy", "team-b", repository="other/copy", secret="hub")
    node.hub.gate.clear()
    node.start()
    eventually(lambda: node.publish(digest, token="first")[0] == "ABORTED")
    assert node.publish(digest, "u2", **TEAM_B, token="b")[0] == "ABORTED"
    assert node.publish(digest, token="rotated")[0] == "ABORTED"
    eventually(lambda: node.hub.fetching == 1, "the download")
    node.hub.gate.set()
    node.mount(digest)
    assert [repository for repository, _, _ in node.hub.listed] == ["org/name"]
    assert set(node.hub.tokens) == {Token("rotated")}


def test_a_refused_artifact_falls_back_to_the_next(node: NodeHarness) -> None:
    """If the hub denies one artifact, the download uses another one that has the same digest.

    Each repository is listed with its own artifact's token.
    """
    digest = node.add_artifact(secret="hub")
    node.add_artifact("copy", "team-b", repository="other/copy", secret="hub")
    both_joined = threading.Event()

    def check_token(token: Token | None) -> SourceError | None:
        if token == Token("bad"):
            both_joined.wait(20)
            return SourceError(ResolutionReason.ACCESS_DENIED, "HTTP 403")
        return None

    node.hub.fault_of_token = check_token
    node.start()
    eventually(lambda: node.publish(digest, token="bad")[0] == "ABORTED")
    assert node.publish(digest, "u2", **TEAM_B, token="good")[0] == "ABORTED"
    both_joined.set()
    node.mount(digest, "u2", **TEAM_B)
    assert [token for _, _, token in node.hub.listed] == [Token("bad"), Token("good")]
    assert [repository for repository, _, _ in node.hub.listed] == ["org/name", "other/copy"]


def test_a_slow_source_is_replaced_by_that_of_another_namespace(node: NodeHarness) -> None:
    node.add_artifact("copy", "team-b", repository="other/copy")
    digest = node.start_blocked_download()
    assert node.publish(digest, "u2", **TEAM_B)[0] == "ABORTED"
    node.clock.wait_idle()
    node.clock.advance(SOURCE_TURN_SECONDS + 1)
    eventually(lambda: len(node.hub.listed) == 2, "the second source")
    node.hub.gate.set()
    node.mount(digest, "u2", **TEAM_B)
    assert [repository for repository, _, _ in node.hub.listed] == ["org/name", "other/copy"]


def test_the_next_artifact_needs_no_second_reservation(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A download that switches to another artifact of its digest reserves disk space only once.

    A gated repository can be listed and refuses its files only after space is reserved.
    """
    files = {"weights": b"w" * 6000}
    digest = node.add_artifact(files=files, secret="hub")
    node.add_artifact("copy", "team-b", repository="other/copy", files=files, secret="hub")
    node.disk.total_bytes = 10_000
    both_joined = threading.Event()
    open_ = FakeOrigin.open

    def gated(origin: FakeOrigin, wanted: Any) -> Any:
        both_joined.wait(20)
        if origin.credential() == Token("not accepted"):
            raise AttemptError(FailureReason.ACCESS_DENIED, "HTTP 403")
        return open_(origin, wanted)

    monkeypatch.setattr(FakeOrigin, "open", gated)
    node.start()
    eventually(lambda: node.publish(digest, token="not accepted")[0] == "ABORTED")
    assert node.publish(digest, "u2", **TEAM_B, token="accepted")[0] == "ABORTED"
    both_joined.set()
    node.mount(digest, "u2", **TEAM_B, token="accepted")


def test_a_missing_commit_is_an_integrity_mismatch(node: NodeHarness) -> None:
    """The status gives the reason and does not name the repository."""
    digest = node.add_artifact()
    gone = SourceError(
        ResolutionReason.REVISION_NOT_FOUND, "HTTP 404", detail="https://hub/org/name"
    )
    node.hub.listing_error = gone
    node.start()
    eventually(lambda: "failed, IntegrityMismatch: " in node.publish(digest)[1], "the failure")
    eventually(lambda: node.model(digest).get("reason") == "IntegrityMismatch")
    assert "org/name" not in str(node.status())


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
def test_file_names_of_an_invalid_listing_are_only_logged(
    node: NodeHarness,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    entries: list[tuple[str, int, str]],
) -> None:
    """The status is visible cluster-wide, and the file names belong to one tenant."""
    digest = node.add_artifact()
    monkeypatch.setattr(
        node.hub, "list_tree", lambda *_: tuple(ManifestEntry(*one) for one in entries)
    )
    node.start()
    eventually(lambda: node.publish(digest)[0] == "UNAVAILABLE", "the failure")
    eventually(lambda: node.model(digest).get("state") == "Failed")
    public = node.publish(digest)[1] + str(node.status())
    assert "failed, IntegrityMismatch: " in public
    assert "private" not in public
    assert "private" in caplog.text


def test_an_invalid_spec_is_recorded_once_per_digest(node: NodeHarness) -> None:
    """kubelet's retries get the same error and are not counted as further attempts."""
    digest = node.add_artifact()
    node.configure(download={"concurrency": 0})
    node.start()
    eventually(lambda: node.condition("Ready").get("reason") == "InvalidConfiguration")
    first = node.publish(digest)
    eventually(lambda: node.model(digest).get("reason") == "InvalidRequest")
    assert node.publish(digest) == first
    attempts = 'gpustack_model_manager_materializations_total{result="InvalidRequest"}'
    assert node.metric(attempts) == 1


@pytest.mark.parametrize("token", ["", "wrong"])
def test_a_denial_says_when_no_token_was_sent(node: NodeHarness, token: str) -> None:
    """An AccessDenied error mentions `nodePublishSecretRef` only if the mount call had no token.

    An artifact's Secret reaches the node only if the volume names it too.
    """
    digest = node.add_artifact(secret="hub")
    node.hub.fault_of_token = lambda _: SourceError(ResolutionReason.ACCESS_DENIED, "HTTP 401")
    node.start()
    eventually(lambda: "AccessDenied" in node.publish(digest, token=token)[1])
    assert ("nodePublishSecretRef" in node.publish(digest, token=token)[1]) == (not token)


def test_only_downloads_get_the_lower_priority(node: NodeHarness) -> None:
    digest = node.add_artifact()
    node.hub.gate.clear()
    node.start(download_niceness=1)
    eventually(lambda: node.publish(digest)[0] == "ABORTED", "the attempt")
    eventually(lambda: node.hub.fetching == 1, "the download")
    threads = [t for t in threading.enumerate() if t.name.startswith(("download:", "csi.sock"))]
    nice = {t.name: os.getpriority(os.PRIO_PROCESS, t.native_id or 0) for t in threads}
    assert nice.pop(f"download:{digest[7:15]}") == min(os.nice(0) + 1, 19)
    assert set(nice.values()) == {os.nice(0)}
    batch = [t.name for t in threads if os.sched_getscheduler(t.native_id or 0) == os.SCHED_BATCH]
    assert batch == [f"download:{digest[7:15]}"]
    node.hub.gate.set()


def test_a_download_in_the_queue_has_no_thread(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attempts, "MOST_RUNNING", 1)
    later = {
        name: node.add_artifact(name, repository=f"org/{name}", files={name: b"weights"})
        for name in ("wanted", "abandoned")
    }
    first = node.start_blocked_download()
    for name, digest in later.items():
        assert "waiting for one of the node's 1" in node.publish(digest, name, name=name)[1]
    assert sum(thread.name.startswith("download:") for thread in threading.enumerate()) == 1
    node.clock.advance(200)
    node.publish(first)
    node.publish(later["wanted"], "wanted", name="wanted")
    node.clock.advance(101)
    eventually(lambda: len(node.plugin._attempts.running()) == 2, "the end of the abandoned one")
    node.hub.gate.set()
    eventually(lambda: "wanted" in node.hub.fetched, "the download that waited")
    assert [listed[0] for listed in node.hub.listed] == ["org/name", "org/wanted"]


@pytest.mark.parametrize("joins", [False, True])
def test_one_namespace_cannot_take_all_download_slots(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch, *, joins: bool
) -> None:
    monkeypatch.setattr(attempts, "MOST_RUNNING", 1)
    files = {"other": b"weights"}
    digest = node.add_artifact("queued", repository="org/other", files=files)
    node.add_artifact("copy", "team-b", repository="org/other", files=files)
    node.start_blocked_download()
    if joins:
        assert "waiting for one of" in node.publish(digest, "u2", name="queued")[1]
    assert "waiting for one of" not in node.publish(digest, "u3", **TEAM_B)[1]
    eventually(lambda: node.hub.fetching == 2, "both downloads")
    node.hub.gate.set()
    node.mount(digest, "u3", **TEAM_B)


def test_only_the_pod_learns_which_file_is_wrong(node: NodeHarness) -> None:
    """The Pod's Event names the file, but the cluster-wide NodeModelStore status does not."""
    digest = node.add_artifact(files={"weights/model.bin": b"weights"})
    node.hub.fetch_fault = AttemptError(FailureReason.INTEGRITY_MISMATCH, "other bytes")
    node.start()
    eventually(lambda: "IntegrityMismatch" in node.publish(digest)[1], "the failure")
    (event,) = eventually(lambda: node.events("ModelFailed"), "the Event")
    assert "'weights/model.bin'" in event["message"]
    assert "ignorePatterns" in event["message"]
    assert "model.bin" not in eventually(lambda: node.model(digest).get("message"))
