"""Measures how much faster four nodes download than one if the hub limits connections or nodes."""

from __future__ import annotations

from typing import Final
from urllib.parse import urlsplit

from spec_tests.targets.loopback import free_port
from tests.performance import free_memory
from tests.performance.bench import Bench
from tests.performance.fleet import deliver, warm_up
from tests.performance.links import links
from tests.performance.paced import limit_connections
from tests.performance.rows import MeasuredRow, Row
from tests.performance.scenarios import Scenario, serve_scenario
from tests.performance.testbed import MIB, start_testbed

# One node needs 53 seconds for either model, because its 64 streams each get a connection's limit.
_MODELS: Final = {
    "connection": Scenario("8 x 160 MiB", 8, 160 * MIB, tls=False),
    "node": Scenario("8 x 20 MiB", 8, 20 * MIB, tls=False),
}
_NODE_BYTES_PER_SECOND: Final = 3 * MIB
_STREAMS: Final = 8
_LINK_BITS_PER_SECOND: Final = 2_000_000_000


def cold_start(bench: Bench) -> list[MeasuredRow]:
    """Compare four nodes' download time with one node's, under each kind of hub rate limit."""
    return [row for each in _MODELS for row in _limited(bench, each)]


def _limited(bench: Bench, each: str) -> list[MeasuredRow]:
    name = f"4 nodes at once, the hub limits each {each}"
    bench.log(f"shared hub: {name}")
    with (
        bench.scratch() as folder,
        start_testbed(bench.build, nodes=4, peer_port=free_port(), networks=folder) as testbed,
        links(folder, list(testbed.world.nodes), _LINK_BITS_PER_SECOND) as network,
    ):
        model, twin = (serve_scenario(testbed, _MODELS[each], folder / n) for n in "ab")
        if each == "node":
            network.limit_hub_for_each_node(8 * _NODE_BYTES_PER_SECOND)
        else:
            port = urlsplit(testbed.world.hub.content_url).port
            limit_connections(port, _NODE_BYTES_PER_SECOND // _STREAMS)
        warm_up(testbed, folder)
        free_memory.touch(len(testbed.plugins) * model.source.size_bytes)
        before = network.sent_by_hub()
        seconds = deliver(testbed.plugins, model)
        sent_mib = (network.sent_by_hub() - before) / MIB
        alone_seconds = deliver(testbed.plugins[:1], twin)
    sent = Row(f"{name}: sent by the hub", "MiB", "the model's size", at_most=1.1)
    return [
        Row(f"one node, the hub limits each {each}", "s", tracked=True).median_of([alone_seconds]),
        Row(name, "s", "one node", at_most=0.5, tracked=True).compare([seconds], [alone_seconds]),
        sent.compare([sent_mib], [model.source.size_bytes / MIB]),
    ]
