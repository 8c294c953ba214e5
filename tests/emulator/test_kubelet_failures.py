"""Compares mount failures, restarts and timeouts with recordings of a real kubelet."""

import threading

import pytest

from emulator.clock import wait_until
from emulator.contracts import DeleteOptions, Json
from tests.emulator.kubelet_env import (
    KubeletEnv,
    event_summaries,
    kubelet_env,
    recorded,
    without_ids,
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
def test_a_mount_that_fails_before_the_driver_is_called_gets_the_recorded_event(
    name: str, pod: str, csi: Json, driver: Json | None
) -> None:
    """The event has the message and count of a real kubelet, and the volume is not published."""
    (wanted,) = recorded(FILE, name)["events"]
    with kubelet_env() as env:
        if driver is not None:
            env.add_driver(**driver)
        env.plugin.forget()
        env.add_pod(pod, csi=csi)
        env.advance(8)
        (event,) = env.events(pod)
        parts = ("reason", "message", "source", "count", "type")
        assert {part: event[part] for part in parts} == {part: wanted[part] for part in parts}
        assert env.plugin.calls == []
        env.delete_pod(pod)
        assert not env.has_pod(pod)
        assert env.plugin.calls == []


def test_a_volume_that_no_container_mounts_is_not_published(env: KubeletEnv) -> None:
    recording = recorded(FILE, "a volume that no container mounts is never published")
    env.add_pod("p", containers=[{"name": "c", "image": "rig.local/pause:1"}])
    assert env.pod("p")["status"]["phase"] == recording["podPhase"]
    assert env.plugin.calls == recording["calls"]


def methods(env: KubeletEnv) -> list[str]:
    return [call.method for call in env.plugin.calls]


def recorded_methods(recording: Json) -> list[str]:
    return [c["call"].rpartition("/")[2] for c in recording["calls"] if "call" in c]


def test_a_restarted_plugin_gets_no_republish(env: KubeletEnv) -> None:
    recording = recorded(FILE, "plugin restart while a pod uses its volume: calls afterwards")
    env.add_pod("m-restart")
    env.plugin.forget()
    env.plugin.stop()
    env.advance(7)
    assert env.csinode()["spec"] == recording["csinodeSpecWhileDown"]
    env.plugin.start()
    env.advance(120)
    assert methods(env) == recorded_methods(recording)
    assert env.pod("m-restart")["status"]["phase"] == recording["podPhase"]


def test_a_deleted_pod_remains_until_the_plugin_is_back_and_unpublishes(env: KubeletEnv) -> None:
    recording = recorded(FILE, "pod deleted while the plugin is down, plugin back after 12 s")
    env.add_pod("m-restart")
    env.plugin.stop()
    env.plugin.forget()
    env.delete_pod("m-restart")
    env.advance(12)
    assert env.has_pod("m-restart")
    env.plugin.start()
    env.advance(6)
    assert not env.has_pod("m-restart")
    assert methods(env) == recorded_methods(recording)
    assert event_summaries(env.events("m-restart")) == event_summaries(recording["events"])


def test_a_restarted_kubelet_publishes_again(env: KubeletEnv) -> None:
    """A new kubelet registers the plugin and publishes a running Pod's volume once more."""
    recording = recorded(FILE, "kubelet restart while a pod uses its volume: calls afterwards")
    env.add_pod("m-restart", csi={"volumeAttributes": {"a": "b"}})
    env.plugin.forget()
    env.node.restart_kubelet()
    env.advance(2)
    assert methods(env) == recorded_methods(recording)
    (call,) = env.plugin.named("NodePublishVolume")
    wanted = recording["calls"][-1]
    assert without_ids(call.request) == without_ids(wanted["request"])
    assert call.disk == wanted["onDiskAtCall"]
    assert env.pod("m-restart")["status"]["phase"] == recording["podPhase"]
    assert env.events("m-restart", "FailedMount") == []
    assert len(env.events("m-restart", "Started")) == 1

    env.plugin.forget()
    env.delete_pod("m-restart")
    assert methods(env) == recorded_methods(recorded(FILE, "then the pod is deleted"))
    assert not env.has_pod("m-restart")


def test_a_pod_deleted_while_kubelet_is_down_is_cleaned_up_after_the_restart(
    env: KubeletEnv,
) -> None:
    env.add_pod("p")
    env.node.stop_kubelet()
    env.delete_pod("p")
    assert env.has_pod("p")
    env.node.start_kubelet()
    assert env.cluster.settle()
    assert not env.has_pod("p")
    assert len(env.plugin.named("NodeUnpublishVolume")) == 1
    assert list((env.node.kubelet_dir / "pods").iterdir()) == []


def test_a_restarted_kubelet_unpublishes_the_volume_of_a_force_deleted_pod(env: KubeletEnv) -> None:
    env.add_pod("p")
    env.node.stop_kubelet()
    forced = DeleteOptions(grace_period_seconds=0)
    env.cluster.client.delete("v1", "Pod", "p", namespace="n1", options=forced)
    assert not env.has_pod("p")
    env.node.start_kubelet()
    env.advance(1)
    assert len(env.plugin.named("NodeUnpublishVolume")) == 1
    assert list((env.node.kubelet_dir / "pods").iterdir()) == []


def delay_first_publish(env: KubeletEnv, seconds: float) -> None:
    """Make the next NodePublishVolume take some time on the cluster's clock."""
    condition = threading.Condition()

    def publish(_: Json) -> None:
        env.plugin.script.publish = None
        with condition:
            wait_until(env.clock, condition, lambda: False, seconds)

    env.plugin.script.publish = publish


def test_a_publish_times_out_after_two_minutes(env: KubeletEnv) -> None:
    """kubelet reports the timeout, and retries while the first call is still running."""
    recording = recorded(
        FILE, "NodePublishVolume answered only after 125 s (kubelet timeout 2 min)"
    )
    delay_first_publish(env, 125)
    env.add_pod("m-slow")
    env.advance(130)
    calls = env.plugin.named("NodePublishVolume")
    at = [call.at - calls[0].at for call in calls]
    wanted = [c["secondsSinceStart"] for c in recording["calls"]]
    assert at == pytest.approx(wanted, abs=0.25)
    assert [without_ids(call.request) for call in calls] == [
        without_ids(c["request"]) for c in recording["calls"]
    ]
    assert env.pod("m-slow")["status"]["phase"] == "Running"
    assert event_summaries(env.events("m-slow")) == event_summaries(recording["events"])


def test_a_pod_deleted_during_a_slow_publish_is_unpublished_after_it(env: KubeletEnv) -> None:
    delay_first_publish(env, 60)
    env.add_pod("p")
    env.delete_pod("p")
    env.advance(59)
    assert env.plugin.named("NodeUnpublishVolume") == []
    assert env.has_pod("p")
    env.advance(2)
    assert len(env.plugin.named("NodeUnpublishVolume")) == 1
    assert not env.has_pod("p")
