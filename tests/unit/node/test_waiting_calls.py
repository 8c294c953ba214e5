"""Mount calls that wait for a download: they return when it ends and block no other call."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

from gpustack_delivery.errors import AttemptFault, FailureReason
from gpustack_delivery.node.socket_server import WORKERS
from spec_tests.waiting import eventually
from tests.unit.node.stage import Stage

Call = Callable[[], tuple[str, str] | None]


def open_call(stage: Stage, digest: str, pod: str = "u1") -> Call:
    """Have kubelet ask a second time; once that call waits, return what returns its answer."""
    answers: list[tuple[str, str]] = []
    stage.call_seconds = 120
    before = waiting()
    thread = threading.Thread(target=lambda: answers.append(stage.publish(digest, pod)))
    thread.start()
    eventually(lambda: waiting() > before or answers, "a call that waits")
    assert not answers, answers
    return lambda: answers[0] if answers else None


def waiting() -> int:
    """Return the number of extra threads, one per waiting call."""
    return sum("csi.sock" in thread.name for thread in threading.enumerate()) - WORKERS


@pytest.fixture
def digest(stage: Stage) -> str:
    """Return a digest whose download blocks on `hub.gate`, with one pending volume."""
    return stage.start_blocked_download()


def test_a_call_answers_after_half_a_minute(stage: Stage, digest: str) -> None:
    """With how much has arrived."""
    answer = open_call(stage, digest)
    began = stage.clock.now()
    stage.advance_until(answer, "an answer")
    code, message = answer() or ("", "")
    assert (code, "received" in message) == ("ABORTED", True)
    assert stage.clock.now() - began >= 30


def test_a_failure_is_returned_at_once(stage: Stage, digest: str) -> None:
    """Nobody waits for a download that has ended."""
    answer = open_call(stage, digest)
    stage.hub.fetch_fault = AttemptFault(FailureReason.SOURCE_UNAVAILABLE, "HTTP 503")
    stage.hub.gate.set()
    eventually(answer, "an answer")
    assert (answer() or ("",))[0] == "UNAVAILABLE"


def test_waiting_calls_block_no_others(stage: Stage, digest: str) -> None:
    """However many Pods wait, others mount and unmount."""
    other = stage.artifact("other", repository="org/other", files={"a": b"other"})
    pods = [f"w{number}" for number in range(2 * WORKERS)]
    for pod in pods:
        assert stage.publish(digest, pod)[0] == "ABORTED"
    answers = [open_call(stage, digest, pod) for pod in pods]
    assert stage.unpublish("u1") == ("OK", "")
    stage.hub.gate.set()
    for answer in answers:
        eventually(answer, "an answer")
        assert answer() == ("OK", "")
    stage.mounted(other, "other", name="other")
    eventually(lambda: waiting() == 0, "no more threads than before")


def test_a_volume_that_is_unmounted_meanwhile_stays_so(stage: Stage, digest: str) -> None:
    """A kubelet that started again may take a volume down while its earlier call still waits."""
    answer = open_call(stage, digest)
    assert stage.unpublish("u1") == ("OK", "")
    stage.hub.gate.set()
    eventually(answer, "an answer")
    assert (answer() or ("",))[0] == "ABORTED"
    assert not stage.mounts.table()


def test_without_a_thread_to_spare_no_call_waits(
    stage: Stage, digest: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is answered as the first one was."""

    def start(thread: threading.Thread, *, begin: Any = threading.Thread.start) -> None:
        if "csi.sock" in thread.name:
            raise RuntimeError("can't start new thread")
        begin(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    stage.call_seconds = 120
    assert stage.publish(digest)[0] == "ABORTED"


def test_a_stop_waits_for_no_call(stage: Stage, digest: str) -> None:
    """The waiting call returns an error that makes kubelet retry."""
    answer = open_call(stage, digest)
    stage.stop()
    assert (answer() or ("",))[0] == "ABORTED"
