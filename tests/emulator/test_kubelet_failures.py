"""Volumes that cannot be published for other reasons, restarts and deadlines, as recorded."""

from __future__ import annotations

import threading

import pytest

from emulator.clock import wait_until
from emulator.contracts import DeleteOptions, Json
from tests.emulator.kubelet_world import (
    World,
    anonymous,
    event_summaries,
    recorded,
    world,
)

FILE = "33-csi-other-failures"


@pytest.mark.parametrize(
    ("name", "pod", "csi", "driver"),
    [
        (
            "nodePublishSecretRef to a missing secret",
            "m-nosec",
            {"nodePublishSecretRef": {"name": "missing-secret"}},
            {},
        ),
        ("driver not registered on the node", "m-nodrv", {"driver": "absent.csi.example.io"}, {}),
        ("driver registered but no CSIDriver object", "m-noobj", {}, None),
        (
            "CSIDriver without Ephemeral in volumeLifecycleModes",
            "m-mode",
            {},
            {"volumeLifecycleModes": ["Persistent"]},
        ),
    ],
)
def test_reasons_outside_the_driver(name: str, pod: str, csi: Json, driver: Json | None) -> None:
    """The event says what is missing in kubelet's words and counts; nothing is published."""
    (wanted,) = recorded(FILE, name)["events"]
    with world() as there:
        if driver is not None:
            there.add_driver(**driver)
        there.plugin.forget()
        there.add_pod(pod, csi=csi)
        there.advance(8)
        (event,) = there.events(pod)
        parts = ("reason", "message", "source", "count", "type")
        assert {part: event[part] for part in parts} == {part: wanted[part] for part in parts}
        assert there.plugin.calls == []
        there.delete_pod(pod)
        assert not there.has_pod(pod)
        assert there.plugin.calls == []


def test_a_volume_that_no_container_mounts(there: World) -> None:
    """It is never published, and the Pod runs without it."""
    recording = recorded(FILE, "a volume that no container mounts is never published")
    there.add_pod("p", containers=[{"name": "c", "image": "rig.local/pause:1"}])
    assert there.pod("p")["status"]["phase"] == recording["podPhase"]
    assert there.plugin.calls == recording["calls"]


def methods(there: World) -> list[str]:
    return [call.method for call in there.plugin.calls]


def recorded_methods(recording: Json) -> list[str]:
    return [c["call"].rpartition("/")[2] for c in recording["calls"] if "call" in c]


def test_a_restarted_plugin_gets_no_republish(there: World) -> None:
    """A plugin's restart costs the running Pod nothing, and nothing is published again."""
    recording = recorded(FILE, "plugin restart while a pod uses its volume: calls afterwards")
    there.add_pod("m-restart")
    there.plugin.forget()
    there.plugin.stop()
    there.advance(7)
    assert there.csinode()["spec"] == recording["csinodeSpecWhileDown"]
    there.plugin.start()
    there.advance(120)
    assert methods(there) == recorded_methods(recording)
    assert there.pod("m-restart")["status"]["phase"] == recording["podPhase"]


def test_a_pod_deleted_while_the_plugin_is_down(there: World) -> None:
    """It stays until the plugin is back and has unpublished its volume."""
    recording = recorded(FILE, "pod deleted while the plugin is down, plugin back after 12 s")
    there.add_pod("m-restart")
    there.plugin.stop()
    there.plugin.forget()
    there.delete_pod("m-restart")
    there.advance(12)
    assert there.has_pod("m-restart")
    there.plugin.start()
    there.advance(6)
    assert not there.has_pod("m-restart")
    assert methods(there) == recorded_methods(recording)
    assert event_summaries(there.events("m-restart")) == event_summaries(recording["events"])


def test_a_restarted_kubelet_publishes_again(there: World) -> None:
    """A new kubelet registers the plugin and publishes a running Pod's volume once more."""
    recording = recorded(FILE, "kubelet restart while a pod uses its volume: calls afterwards")
    there.add_pod("m-restart", csi={"volumeAttributes": {"a": "b"}})
    there.plugin.forget()
    there.node.restart_kubelet()
    there.advance(2)
    assert methods(there) == recorded_methods(recording)
    (call,) = there.plugin.named("NodePublishVolume")
    wanted = recording["calls"][-1]
    assert anonymous(call.request) == anonymous(wanted["request"])
    assert call.disk == wanted["onDiskAtCall"]
    assert there.pod("m-restart")["status"]["phase"] == recording["podPhase"]
    assert there.events("m-restart", "FailedMount") == []
    assert len(there.events("m-restart", "Started")) == 1

    there.plugin.forget()
    there.delete_pod("m-restart")
    assert methods(there) == recorded_methods(recorded(FILE, "then the pod is deleted"))
    assert not there.has_pod("m-restart")


def test_a_pod_deleted_while_kubelet_is_down(there: World) -> None:
    """The next kubelet takes the deleted Pod's volume down and lets the object go."""
    there.add_pod("p")
    there.node.stop_kubelet()
    there.delete_pod("p")
    assert there.has_pod("p")
    there.node.start_kubelet()
    assert there.cluster.settle()
    assert not there.has_pod("p")
    assert len(there.plugin.named("NodeUnpublishVolume")) == 1
    assert list((there.node.kubelet_dir / "pods").iterdir()) == []


def test_a_pod_forced_away_while_kubelet_is_down(there: World) -> None:
    """An orphaned volume is unpublished and removed."""
    there.add_pod("p")
    there.node.stop_kubelet()
    forced = DeleteOptions(grace_period_seconds=0)
    there.cluster.client.delete("v1", "Pod", "p", namespace="n1", options=forced)
    assert not there.has_pod("p")
    there.node.start_kubelet()
    there.advance(1)
    assert len(there.plugin.named("NodeUnpublishVolume")) == 1
    assert list((there.node.kubelet_dir / "pods").iterdir()) == []


def delay_first_publish(there: World, seconds: float) -> None:
    """Make the next NodePublishVolume take some time on the cluster's clock."""
    condition = threading.Condition()

    def publish(_: Json) -> None:
        there.plugin.script.publish = None
        with condition:
            wait_until(there.clock, condition, lambda: False, seconds)

    there.plugin.script.publish = publish


def test_a_publish_that_takes_longer_than_two_minutes(there: World) -> None:
    """After 120 s kubelet hangs up, says so, and calls again while the first call still runs."""
    recording = recorded(
        FILE, "NodePublishVolume answered only after 125 s (kubelet timeout 2 min)"
    )
    delay_first_publish(there, 125)
    there.add_pod("m-slow")
    there.advance(130)
    calls = there.plugin.named("NodePublishVolume")
    at = [call.at - calls[0].at for call in calls]
    wanted = [c["secondsSinceStart"] for c in recording["calls"]]
    assert at == pytest.approx(wanted, abs=0.25)
    assert [anonymous(call.request) for call in calls] == [
        anonymous(c["request"]) for c in recording["calls"]
    ]
    assert there.pod("m-slow")["status"]["phase"] == "Running"
    assert event_summaries(there.events("m-slow")) == event_summaries(recording["events"])


def test_a_pod_deleted_during_a_slow_publish_is_unpublished_after_it(there: World) -> None:
    """The publish under way is waited for; then the volume is taken down and the Pod goes."""
    delay_first_publish(there, 60)
    there.add_pod("p")
    there.delete_pod("p")
    there.advance(59)
    assert there.plugin.named("NodeUnpublishVolume") == []
    assert there.has_pod("p")
    there.advance(2)
    assert len(there.plugin.named("NodeUnpublishVolume")) == 1
    assert not there.has_pod("p")
