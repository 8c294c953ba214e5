"""Tests that broken peers delay a download only briefly, with real servers on a manual clock."""

import pytest

from gpustack_delivery.errors import HostError, UnreachableError
from gpustack_delivery.peers import server
from gpustack_delivery.peers.client import PeerSource
from gpustack_delivery.peers.directory import SMALL_FLEET
from tests.network.faults import PROMISED_SECONDS
from tests.unit.download.harness import MemorySource, pattern
from tests.unit.peers.harness import (
    FILES,
    MANIFEST,
    PIECE,
    SIZE,
    hub_of,
    hub_total,
    pause_hub,
    put_plugin,
    put_status,
    resume_hub,
    start_half,
)
from tests.unit.silent import SilentServer

pytestmark = pytest.mark.slow


def add_silent_peers(cluster, count, state="Ready", digest=MANIFEST.digest):
    for number in range(count):
        put_plugin(cluster.kube, f"a-{number}", cluster.enter_context(SilentServer()).port)
        put_status(cluster.kube, f"a-{number}", {"digest": digest, "state": state})


def break_ranges(cluster, monkeypatch, way):
    """Make all peers send files slowly or not at all, while their other responses still work."""
    link = MemorySource(cluster.clock, FILES, bytes_per_second=SIZE / 2000)
    if way == "hang":
        link.silent_from = 0
    monkeypatch.setattr(PeerSource, "open", lambda _, wanted: link.open(wanted))


@pytest.mark.parametrize(
    "peers",
    [(12,), (12, "Downloading"), (2 * SMALL_FLEET,), (12, "Ready", "sha256:" + "0" * 64)],
    ids=["ready", "downloading", "listers", "holders of another tree"],
)
def test_silent_peers_are_not_awaited_one_after_the_other(cluster, peers):
    add_silent_peers(cluster, *peers)
    (node,) = cluster.nodes(1)
    node.start()
    cluster.finish(node, within_seconds=PROMISED_SECONDS)


@pytest.mark.parametrize("way", ["hang", "crawl"])
@pytest.mark.parametrize("ready", [0, 5])
def test_peers_that_respond_but_send_no_files_are_abandoned_quickly(
    cluster, monkeypatch, way, ready
):
    """All nodes finish within `PROMISED_SECONDS` although their peers' transfers hang or crawl.

    Six nodes would take a minute if they detected the failure one after another.
    """
    nodes = [cluster.node(f"node-{number}") for number in range(6)]
    break_ranges(cluster, monkeypatch, way)
    for node in nodes[:ready]:
        node.hold()
    for node in nodes[ready:]:
        node.start()
    cluster.finish(*nodes[ready:], within_seconds=PROMISED_SECONDS)


def test_a_node_does_not_wait_for_peers_that_have_lost_the_api_server(cluster, monkeypatch):
    def unreviewed(*_):
        raise server._ResponseError(503, "the token cannot be reviewed now, ask again")

    *ready, cold = cluster.nodes(4)
    for node in ready:
        node.hold()
    monkeypatch.setattr(server.PeerServer, "_check_caller", unreviewed)
    cold.start()
    cluster.finish(cold, within_seconds=PROMISED_SECONDS)


def test_only_the_next_node_replaces_a_stalled_root(cluster):
    root, *others = nodes = cluster.nodes(4)
    pause_hub([root])
    for node in nodes:
        node.start()
    cluster.finish(*others, within_seconds=PROMISED_SECONDS)
    assert hub_total(nodes) == SIZE


def test_a_hub_outage_causes_no_second_hub_download(cluster):
    nodes = cluster.nodes(4)
    start_half(cluster, nodes)
    cluster.clock.advance(45)
    resume_hub(nodes)
    cluster.finish(*nodes)
    assert hub_total(nodes) == SIZE


def test_a_hub_that_is_slow_to_respond_sends_one_copy(cluster):
    nodes = cluster.nodes(4)
    for node in nodes:
        hub_of(node).answer_seconds = 20
        node.start()
    cluster.finish(*nodes, within_seconds=200)
    assert hub_total(nodes) == SIZE


def test_a_node_does_not_fall_back_to_the_hub_during_an_api_server_outage(cluster, monkeypatch):
    ready, cold = cluster.nodes(2)
    ready.hold()
    break_ranges(cluster, monkeypatch, "hang")
    cold.start()
    cluster.clock.advance(3)
    cluster.kube.failing["list"] = UnreachableError("no answer")
    cluster.clock.advance(40)
    assert cold.from_hub == 0
    cluster.kube.failing.clear()
    cluster.finish(cold, within_seconds=PROMISED_SECONDS)


def test_a_bandwidth_limit_is_not_blamed_on_peers(cluster):
    *ready, cold = [cluster.node(f"node-{number}") for number in range(5)]
    for node in ready:
        node.hold()
    cold.scheduler.change(concurrency=8, bytes_per_second=SIZE // 50)
    cold.start()
    cluster.finish(cold, within_seconds=60)
    assert not hub_of(cold).asked


def test_a_node_that_cannot_start_its_watchdog_uses_the_hub(cluster, monkeypatch):
    def refuse(_):
        raise HostError("the plugin can start no more threads")

    monkeypatch.setattr("gpustack_delivery.peers.watchdog.start", refuse)
    ready, cold = cluster.nodes(2)
    ready.hold()
    cold.start()
    cluster.finish(cold)
    assert cold.from_hub == SIZE


def test_a_slow_hub_is_not_blamed_on_peers(cluster):
    """The hub takes five seconds for each response, but still sends the model only about once."""
    files = {f"file-{number}": pattern(PIECE, number) for number in range(48)}
    nodes = cluster.nodes(4)
    for node in nodes:
        hub_of(node).answer_seconds = 5
        node.start(files)
    cluster.finish(*nodes, within_seconds=100)
    assert hub_total(nodes) <= 1.1 * len(files) * PIECE
