"""Plugin registration, compared with a real kubelet."""

import pytest

from emulator.contracts import Json
from emulator.kubelet.registration import _version_error
from tests.emulator.csi_plugin import NAME, Script, refuse_in_turn
from tests.emulator.kubelet_env import (
    KubeletEnv,
    calls_made,
    calls_recorded,
    kubelet_env,
    recorded,
    without_ids,
)

FILE = "30-csi-plugin-registration"


def info_times(exchange: Json) -> list[float]:
    """Return when GetInfo of the registration service was called, counted from the first call."""
    name = "/pluginregistration.Registration/GetInfo"
    at = [c["secondsSinceStart"] for c in exchange["calls"] if c.get("call") == name]
    return [one - at[0] for one in at]


def test_node_and_csinode_match_the_recording_before_any_driver_registers() -> None:
    with kubelet_env(started=False) as env:
        recording = recorded(FILE, "CSINode before")["object"]
        csinode = env.csinode()
        assert csinode["spec"] == recording["spec"]
        for part in ("annotations", "ownerReferences"):
            assert without_ids(csinode["metadata"][part]) == without_ids(
                recording["metadata"][part]
            )
        annotations = env.node_object()["metadata"]["annotations"]
        wanted = recorded(FILE, "Node annotations before")["annotations"]
        assert annotations == {
            k: v for k, v in wanted.items() if k != "node.alpha.kubernetes.io/ttl"
        }


def test_registration_matches_the_recording() -> None:
    """The calls, the CSINode and the Node match the recording."""
    with kubelet_env() as env:
        assert calls_made(env.plugin.calls) == calls_recorded(
            recorded(FILE, "calls on registration")
        )
        assert env.csinode()["spec"] == recorded(FILE, "CSINode after")["object"]["spec"]
        wanted = recorded(FILE, "Node after (annotations and topology labels)")
        metadata = env.node_object()["metadata"]
        key = "csi.volume.kubernetes.io/nodeid"
        assert metadata["annotations"][key] == wanted["annotations"][key]
        assert metadata["labels"] == wanted["labels"]
        assert env.node.drivers == {NAME}


def test_removing_the_socket_deregisters_the_driver() -> None:
    """The driver is removed from the CSINode and from the Node's annotation at once."""
    with kubelet_env() as env:
        env.plugin.stop()
        assert env.cluster.settle()
        wanted = recorded(FILE, "plugin stops and removes its sockets: CSINode 4 s later")
        assert env.csinode()["spec"] == wanted["object"]["spec"]
        assert "csi.volume.kubernetes.io/nodeid" not in env.node_object()["metadata"]["annotations"]
        assert env.node.drivers == set()


@pytest.mark.parametrize(
    ("name", "script"),
    [
        (
            "registration while NodeGetInfo fails twice with UNAVAILABLE",
            Script(node_info=refuse_in_turn("UNAVAILABLE", "UNAVAILABLE")),
        ),
        (
            "registration while GetInfo fails once with INTERNAL",
            Script(info=refuse_in_turn("INTERNAL")),
        ),
    ],
)
def test_a_failing_registration_starts_over(name: str, script: Script) -> None:
    """The plugin is notified of a failure, and registration restarts after the backoff."""
    recording = recorded(FILE, name)
    with kubelet_env(script) as env:
        assert env.node.drivers == set()
        env.advance(5)
        assert calls_made(env.plugin.calls) == calls_recorded(recording)
        at = [call.at for call in env.plugin.named("GetInfo")]
        assert at == pytest.approx(info_times(recording), abs=0.2)
        assert env.node.drivers == {NAME}


@pytest.mark.parametrize(
    ("name", "script"),
    [
        ("supported_versions [0.3.0]", Script(versions=("0.3.0",))),
        ("unknown plugin type", Script(type="Bogus")),
        ("empty node_id", Script(node_id="")),
    ],
)
def test_an_invalid_plugin_is_not_registered(name: str, script: Script) -> None:
    """Each error has the real kubelet's message, and the driver is not added to the CSINode."""
    recording = calls_recorded(recorded(FILE, name))
    with kubelet_env(script) as env:
        env.advance(3.5)
        assert calls_made(env.plugin.calls)[: len(recording)] == recording
        assert env.csinode()["spec"] == {"drivers": None}
        assert env.node.drivers == set()


def test_a_killed_plugin_stays_registered() -> None:
    """A killed plugin leaves its sockets and stays in the CSINode. A restart registers it again."""
    recording = recorded(
        FILE, "plugin killed (stale sockets stay), then started again (sockets re-created)"
    )
    with kubelet_env() as env:
        env.plugin.kill()
        env.advance(10)
        assert env.csinode()["spec"] == recording["csinodeSpecWhileDead"]
        env.plugin.forget()
        env.plugin.start()
        assert env.cluster.settle()
        assert calls_made(env.plugin.calls) == calls_recorded(recording, "callsAfterRestart")
        assert env.csinode()["spec"] == recording["csinodeSpecWhileDead"]


def test_a_stale_socket_does_not_block_a_starting_kubelet(env: KubeletEnv) -> None:
    env.plugin.kill()
    env.node.restart_kubelet()
    assert env.cluster.settle()
    assert env.node.drivers == set()
    env.add_pod("p")
    (event,) = env.events("p", "FailedMount")
    assert "not found in the list of registered CSI drivers" in event["message"]


@pytest.mark.parametrize(
    ("versions", "fault"),
    [
        (["1.0.0"], None),
        (["0.3.0", "1.12.0"], None),
        (["v1.0"], None),
        (["2.0.0", "1.0.0"], "highest supported version reported is 2.0.0, must be v1.x"),
        (["one"], 'could not parse "one" as version'),
        ([], "could not find any versions"),
    ],
)
def test_a_plugins_highest_csi_version_must_be_1_x(versions: list[str], fault: str | None) -> None:
    assert _version_error(versions) == fault
