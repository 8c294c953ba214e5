"""The manual clock stands still while gRPC carries a call of kubelet, although no thread runs."""

import threading
from collections.abc import Callable
from typing import Any

import grpc
import pytest

from conformance.embedded import Embedded
from emulator.cluster import Cluster
from emulator.kubelet import calls
from emulator.node import DRIVER
from tests.emulator.csi_plugin import refuse_in_turn
from tests.emulator.kubelet_env import KubeletEnv
from tests.emulator.test_kubelet_failures import delay_first_publish

_STALL_SECONDS = 0.05
"""Longer than the quiet time of `Cluster.settle`, which would hide a shorter stall."""


def stalled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Put a function behind a real timer, like work for which gRPC has missed the wake-up."""

    def late(*arguments: Any, **options: Any) -> Any:
        threading.Event().wait(_STALL_SECONDS)
        return function(*arguments, **options)

    return late


@pytest.mark.parametrize(
    ("owner", "name"),
    [(grpc, "insecure_channel"), (calls.PluginCalls, "_wake")],
    ids=["request", "response"],
)
def test_a_stalled_call_does_not_delay_a_retry(
    env: KubeletEnv, monkeypatch: pytest.MonkeyPatch, owner: object, name: str
) -> None:
    env.plugin.script.publish = refuse_in_turn("INTERNAL", "INTERNAL")
    env.add_pod("p")
    monkeypatch.setattr(owner, name, stalled(getattr(owner, name)))
    env.advance(30)
    assert env.call_times("NodePublishVolume") == pytest.approx([0, 0.6, 1.7])


def test_time_passes_while_the_plugin_waits_but_not_while_its_answer_travels(
    env: KubeletEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls.PluginCalls, "_wake", stalled(calls.PluginCalls._wake))
    delay_first_publish(env, 5)
    env.add_pod("p")
    env.advance(30)
    (started,) = env.events("p", "Started")
    assert started["firstTimestamp"] == "2026-01-01T00:00:05Z"


def test_the_clock_waits_until_the_plugin_knows_of_a_cancellation(
    env: KubeletEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The real timer is in the server, so kubelet has ended the call by then."""
    told: list[float] = []
    on_close = grpc._server._receive_close_on_server

    def on_close_late(state: Any) -> Any:
        def tell(event: Any) -> Any:
            told.append(env.clock.monotonic())
            return on_close(state)(event)

        return stalled(tell)

    monkeypatch.setattr(grpc._server, "_receive_close_on_server", on_close_late)
    env.node.shorten_deadline("NodePublishVolume", 60)
    delay_first_publish(env, 100)
    env.add_pod("p")
    told.clear()
    env.clock.advance(60.25)
    assert told[-1:] == [60]


def test_the_clock_waits_while_kubelet_pauses_for_a_listener(
    env: KubeletEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[float] = []
    monkeypatch.setattr(
        calls, "_await_listener", stalled(lambda _: seen.append(env.clock.monotonic()))
    )
    env.node.flicker_drivers()
    env.advance(30)
    assert seen == [0]


def test_the_clock_waits_for_calls_to_an_embedded_plugin(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.add_node("node-a")
    embedded = Embedded(cluster)
    try:
        embedded.install()
        embedded.start_plugin(node)
        assert cluster.settle()
        monkeypatch.setattr(grpc, "insecure_channel", stalled(grpc.insecure_channel))
        node.flicker_drivers()
        cluster.clock.advance(0)
        assert node.drivers == {DRIVER}
        csinode = cluster.client.get("storage.k8s.io/v1", "CSINode", "node-a")
        assert [driver["name"] for driver in csinode["spec"]["drivers"]] == [DRIVER]
    finally:
        embedded.close()
