"""Measures how much faster four nodes download than one if the hub limits connections or nodes."""

from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from spec_tests.targets.loopback import free_port
from tests.performance.bench import Bench
from tests.performance.builds import SETTINGS_STREAMS
from tests.performance.fleet import deliver_on_kept_memory, warm_up
from tests.performance.links import links
from tests.performance.paced import limit_connections
from tests.performance.rows import MeasuredRow, Row
from tests.performance.scenarios import Scenario, serve_scenario
from tests.performance.testbed import MIB, start_testbed

_NODE_BYTES_PER_SECOND: Final = 3 * MIB
_CONNECTION_BYTES_PER_SECOND: Final = 384 << 10
_LINK_BITS_PER_SECOND: Final = 2_000_000_000
_MOST_COPIES: Final = 1.1


@dataclass(frozen=True, slots=True)
class _Case:
    """A kind of rate limit at the hub, with a model for which one node needs 53 seconds.

    Args:
        each: what the hub limits.
        at_most: the limit on the ratio of four nodes' time to one node's. None if the CPU decides
            the result, so that only a comparison with an earlier release can fail.
        streams: the nodes' ceiling, or 0 for the build's own.
    """

    each: str
    file_mib: int
    at_most: float | None
    streams: int = 0


_CASES: Final = (
    _Case("node", 20, at_most=0.5),
    _Case("connection", 20, at_most=0.5, streams=SETTINGS_STREAMS),
    # The nodes' windows have to grow, and four plugins still leave one of two cores idle.
    _Case("connection", 60, at_most=0.6, streams=24),
    # With the chart's 64 streams, they would hash and write 384 MiB a second. Two cores cannot.
    _Case("connection", 160, at_most=None),
)


def cold_start(bench: Bench) -> list[MeasuredRow]:
    """Compare four nodes' download time with one node's, under each kind of hub rate limit."""
    return [row for case in _CASES for row in _limited(bench, case)]


def _limited(bench: Bench, case: _Case) -> list[MeasuredRow]:
    limit = f"the hub limits each {case.each}"
    build = bench.build
    if case.streams:
        limit += f", {case.streams} streams"
        build = build.with_streams(case.streams)
    name = f"4 nodes at once, {limit}"
    bench.log(f"shared hub: {name}")
    scenario = Scenario(f"8 x {case.file_mib} MiB", 8, case.file_mib * MIB, tls=False)
    with (
        bench.scratch() as folder,
        start_testbed(build, nodes=4, peer_port=free_port(), networks=folder) as testbed,
        links(folder, list(testbed.world.nodes), _LINK_BITS_PER_SECOND) as network,
    ):
        model, twin = (serve_scenario(testbed, scenario, folder / n) for n in "ab")
        if case.each == "node":
            network.limit_hub_for_each_node(8 * _NODE_BYTES_PER_SECOND)
        else:
            port = urlsplit(testbed.world.hub.content_url).port
            limit_connections(port, _CONNECTION_BYTES_PER_SECOND)
        warm_up(testbed, folder)
        before = network.sent_by_hub()
        seconds = deliver_on_kept_memory(testbed.plugins, model)
        sent_mib = (network.sent_by_hub() - before) / MIB
        alone_seconds = deliver_on_kept_memory(testbed.plugins[:1], twin)
    together = Row(name, "s", "one node", at_most=case.at_most, tracked=True)
    most_copies = None if case.at_most is None else _MOST_COPIES
    sent = Row(f"{name}: sent by the hub", "MiB", "the model's size", at_most=most_copies)
    return [
        Row(f"one node, {limit}", "s", tracked=True).median_of([alone_seconds]),
        together.compare([seconds], [alone_seconds]),
        sent.compare([sent_mib], [model.source.size_bytes / MIB]),
    ]
