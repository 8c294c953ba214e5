"""The Events that tell a Pod how its model arrives."""

from unittest.mock import Mock

import pytest

from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.api_types.resources import EVENTS, Json
from gpustack_delivery.node.attempt_state import Attempt
from spec_tests.waiting import eventually
from tests.unit.node.harness import NODE, NodeHarness


def events(node: NodeHarness, reason: str, pod: str = "u1") -> list[Json]:
    """Return a Pod's Events of one reason."""
    return [
        event
        for event in node.kube.all(EVENTS)
        if (event["reason"], event["involvedObject"]["uid"]) == (reason, pod)
    ]


def message(node: NodeHarness, reason: str, pod: str = "u1") -> str:
    """Return the message of a Pod's only Event of a reason, "" without one."""
    found = events(node, reason, pod)
    assert len(found) <= 1
    return str(found[0]["message"]) if found else ""


def test_progress_is_reported_between_kubelets_calls(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One Event is updated in place, and it gives no estimate while no bytes arrive."""
    digest = node.start_blocked_download()
    node.advance_until(lambda: "waiting for data" in message(node, "ModelDownloading"))
    attempt = node.plugin._attempts.find(digest)
    assert attempt is not None
    monkeypatch.setattr(Attempt, "seconds_needed", Mock(return_value=102))
    attempt.received(ByteSource.HUB, 1024)
    node.clock.advance(30)
    wanted = "qwen: 1.0 KiB of 4.0 KiB, about 1m42s left"
    eventually(lambda: message(node, "ModelDownloading") == wanted)
    (event,) = events(node, "ModelDownloading")
    assert event["type"] == "Normal"
    assert event["source"]["host"] == NODE


def test_progress_goes_on_after_a_restart_and_ends_with_the_volume(node: NodeHarness) -> None:
    """A restarted plugin sends progress Events without a new mount call, until the unpublish.

    kubelet may not call for two minutes after the restart.
    """
    node.start_blocked_download()
    node.restart()
    node.advance_until(lambda: message(node, "ModelDownloading"))
    node.unpublish()
    node.advance_until(lambda: not node.plugin._progress._watched)


def test_the_last_event_says_where_the_bytes_came_from(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = node.start_blocked_download()
    node.hub.gate.set()
    node.wait_for_attempts()
    node.clock.advance(70)
    now = node.clock.now
    monkeypatch.setattr(node.clock, "now", lambda: now() + 48 * 3600)
    node.mount(digest)
    node.mount(digest, "later")
    assert eventually(lambda: message(node, "ModelMounted")) == (
        "qwen arrived in 1m10s: 4.0 KiB from the hub, 0 B from peers, 0 B from this node"
    )
    assert node.metric("gpustack_model_manager_mount_wait_seconds_sum") == 70
    later = eventually(lambda: message(node, "ModelMounted", "later"))
    assert later == "qwen was on the node already"


def test_reused_files_are_reported_as_coming_from_this_node(node: NodeHarness) -> None:
    weights = {"model.bin": bytes(range(256)) * 8192}
    node.start_with_mount(weights)
    second = node.add_artifact("next", repository="org/next", files=weights | {"new": b"123"})
    node.mount(second, "u2", name="next")
    said = eventually(lambda: message(node, "ModelMounted", "u2"))
    assert said.endswith("3 B from the hub, 0 B from peers, 2.0 MiB from this node")
