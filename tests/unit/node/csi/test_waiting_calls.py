"""Mount calls that wait for a download: they return when it ends and block no other call."""

import os
import threading
from concurrent.futures import Future
from itertools import chain, repeat
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import AttemptError, FailureReason, PendingError
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.node.csi.mounting import Mounter
from gpustack_delivery.node.csi.socket_server import WORKERS
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness


def start_waiting_call(node: NodeHarness, digest: str, pod: str = "u1") -> Future[tuple[str, str]]:
    """Repeat a pending mount call on another thread; return once the call waits."""
    call: Future[tuple[str, str]] = Future()
    node.call_seconds = 120
    before = waiting_calls()
    threading.Thread(target=lambda: call.set_result(node.publish(digest, pod))).start()
    eventually(lambda: waiting_calls() > before or call.done(), "a waiting call")
    assert not call.done(), call.result()
    return call


def waiting_calls() -> int:
    """Return how many mount calls are waiting, by counting the CSI server's extra threads."""
    return sum("csi.sock" in thread.name for thread in threading.enumerate()) - WORKERS


@pytest.fixture
def digest(node: NodeHarness) -> str:
    """Return a digest whose download blocks on `hub.gate`, with one pending volume."""
    return node.start_blocked_download()


def test_a_waiting_call_returns_the_progress_after_half_a_minute(
    node: NodeHarness, digest: str
) -> None:
    call = start_waiting_call(node, digest)
    began = node.clock.now()
    node.advance_until(call.done, "the response")
    code, message = call.result()
    assert code == "ABORTED"
    assert "received" in message
    assert node.clock.now() - began >= 30


def test_a_call_keeps_waiting_while_the_download_changes_its_source(
    node: NodeHarness, digest: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The speed is unknown for a moment after the change, which must not end the call."""
    estimates = Mock(side_effect=chain([2.0], repeat(None)))
    monkeypatch.setattr(Attempt, "seconds_needed", estimates)
    call = start_waiting_call(node, digest)
    eventually(lambda: estimates.called)
    node.clock.advance(35)

    def decided_again() -> bool:
        node.clock.advance(0.2)
        return call.done() or estimates.call_count > 2

    eventually(decided_again)
    node.hub.gate.set()
    assert call.result(timeout=20) == ("OK", "")


def test_a_failure_is_returned_at_once(node: NodeHarness, digest: str) -> None:
    call = start_waiting_call(node, digest)
    node.hub.fetch_fault = AttemptError(FailureReason.SOURCE_UNAVAILABLE, "HTTP 503")
    node.hub.gate.set()
    assert call.result(timeout=20)[0] == "UNAVAILABLE"


def test_waiting_calls_block_no_others(node: NodeHarness, digest: str) -> None:
    other = node.add_artifact("other", repository="org/other", files={"a": b"other"})
    pods = [f"w{number}" for number in range(2 * WORKERS)]
    for pod in pods:
        assert node.publish(digest, pod)[0] == "ABORTED"
    calls = [start_waiting_call(node, digest, pod) for pod in pods]
    assert node.unpublish("u1") == ("OK", "")
    node.hub.gate.set()
    for call in calls:
        assert call.result(timeout=20) == ("OK", "")
    node.mount(other, "other", name="other")
    eventually(lambda: waiting_calls() == 0, "no more threads than before")


def test_a_volume_unpublished_while_its_call_waits_is_not_mounted(
    node: NodeHarness, digest: str
) -> None:
    """A restarted kubelet may unpublish a volume whose earlier call still waits."""
    call = start_waiting_call(node, digest)
    assert node.unpublish("u1") == ("OK", "")
    node.hub.gate.set()
    assert call.result(timeout=20)[0] == "ABORTED"
    assert not node.mounts.table()


def test_a_stop_waits_for_no_call(node: NodeHarness, digest: str) -> None:
    """The waiting call returns an error that makes kubelet retry."""
    call = start_waiting_call(node, digest)
    node.stop()
    assert call.result(timeout=20)[0] == "ABORTED"


def test_the_first_call_waits_for_a_pod_that_is_older_than_the_plugin(node: NodeHarness) -> None:
    """For a Pod that predates the plugin, even the first mount call waits for the download.

    The Pod's mounts failed while the plugin was down, so kubelet's backoff is long already.
    """
    node.target("early")
    os.utime(node.pods / "early", (0, 0))
    digest = node.start_blocked_download()
    node.call_seconds = 120
    assert node.publish(digest, "late")[0] == "ABORTED"
    call = start_waiting_call(node, digest, "early")
    node.hub.gate.set()
    assert call.result(timeout=20) == ("OK", "")


def test_the_first_call_waits_after_a_long_series_of_refusals(node: NodeHarness) -> None:
    """A mount call waits for the download if the volume's last call was refused a minute ago.

    The pause since the last refusal shows how long kubelet's backoff is.
    """
    digest = node.start_blocked_download()
    node.call_seconds = 120
    assert node.publish(digest, "early", name="missing")[0] == "PERMISSION_DENIED"
    node.clock.advance(64)
    assert node.publish(digest, "late", name="missing")[0] == "PERMISSION_DENIED"
    assert node.publish(digest, "late")[0] == "ABORTED"
    call = start_waiting_call(node, digest, "early")
    node.hub.gate.set()
    assert call.result(timeout=20) == ("OK", "")


def test_a_refused_volume_no_longer_waits(node: NodeHarness, digest: str) -> None:
    """The refusal itself removes the volume's waiting record, since kubelet sends no unpublish."""
    assert node.publish(digest, name="missing")[0] == "PERMISSION_DENIED"
    assert node.metric("gpustack_model_manager_waiting_pods") == 0
    assert not list((node.cache / "ledger" / "waiting").iterdir())


def test_an_unpublish_just_before_a_call_begins_to_wait_prevents_the_mount(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.target("early")
    os.utime(node.pods / "early", (0, 0))
    digest = node.start_blocked_download()
    publish = Mounter._publish

    def then_unpublish(*arguments, **keywords):
        monkeypatch.undo()
        with pytest.raises(PendingError) as pending:
            publish(*arguments, **keywords)
        assert node.unpublish("early") == ("OK", "")
        node.hub.gate.set()
        node.wait_for_attempts()
        raise pending.value

    monkeypatch.setattr(Mounter, "_publish", then_unpublish)
    node.call_seconds = 120
    assert node.publish(digest, "early")[0] == "ABORTED"
    assert not node.mounts.table()
