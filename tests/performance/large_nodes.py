"""What `chart/values-large-nodes.yaml` gains over the Setting's own eight streams.

Each connection is limited so far that even 64 of them leave two cores mostly idle. The links then
determine the time, so one round is enough.
"""

import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from gpustack_delivery.decisions.chain.order import rank
from spec_tests.targets.loopback import free_port
from tests import servers
from tests.performance import buckets, gil
from tests.performance.bench import OURS, Bench
from tests.performance.builds import SETTINGS_STREAMS, Build
from tests.performance.fleet import deliver
from tests.performance.paced import limit_connections
from tests.performance.rows import MeasuredRow, Row
from tests.performance.scenarios import SMALL, Scenario, serve_scenario
from tests.performance.testbed import MIB, Testbed, start_testbed

_VALUES: Final = "values-large-nodes.yaml"
_SHARDS: Final = Scenario("64 x 2 MiB", 64, 2 * MIB, tls=False)
_ONE_FILE: Final = Scenario("1 x 192 MiB", 1, 192 * MIB, tls=False)
_RELAYED: Final = Scenario("8 x 128 MiB", 8, 128 * MIB, tls=False)
_EIGHT: Final = "eight streams"


@dataclass(frozen=True, slots=True)
class _Nodes:
    """A testbed whose plugins are configured by chart values."""

    testbed: Testbed
    folder: Path
    peer_port: int

    def start(self, *, hub_rate: int = 0, peer_rate: int = 0) -> None:
        """Start and warm up the plugins. A rate is in bytes per second, for each connection."""
        small = serve_scenario(self.testbed, SMALL, self.folder / "small")
        for plugin in self.testbed.plugins:
            plugin.start()
        if hub_rate:
            limit_connections(urlsplit(self.testbed.world.hub.content_url).port, hub_rate)
        if peer_rate:
            limit_connections(self.peer_port, peer_rate)
        deliver(self.testbed.plugins, small)


@contextmanager
def _nodes(bench: Bench, count: int, build: Build, prefix: Sequence[str] = ()) -> Iterator[_Nodes]:
    port = free_port() if count > 1 else 0
    with (
        bench.scratch() as folder,
        start_testbed(build, nodes=count, peer_port=port, prefix=prefix) as bed,
    ):
        yield _Nodes(bed, folder, port)


def from_a_bucket(bench: Bench) -> list[MeasuredRow]:
    """Time a download from MinIO with the large-node values, eight streams, and s5cmd."""
    if missing := [name for name in ("minio", "s5cmd") if not shutil.which(name)]:
        bench.not_run(f"not installed: {', '.join(missing)}")
        return []
    rate = MIB // 4

    def seconds(build: Build, client: Sequence[str] = ()) -> float:
        with _nodes(bench, 1, build) as nodes, servers.minio(nodes.folder / "minio") as minio:
            folder = nodes.folder
            model = buckets.publish(nodes.testbed, minio, _SHARDS, folder / "source", bench.scale)
            limit_connections(urlsplit(minio.url).port, rate)
            if not client:
                return nodes.testbed.plugin.deliver(model).seconds
            return buckets.download((*buckets.environment(minio, folder), *client), model, folder)

    large = bench.build.with_values(_VALUES)
    workers = f"--numworkers={large.streams}"
    s5cmd = ("s5cmd", workers, "cp", "--concurrency=1", "s3://bench/model/*")
    sides = {
        OURS: partial(seconds, large),
        _EIGHT: partial(seconds, bench.build.with_streams(SETTINGS_STREAMS)),
    }
    if bench.other_tools:
        sides["s5cmd, as many connections"] = partial(seconds, large, s5cmd)
    runs = replace(bench, rounds=1).compare("large nodes, hub", sides)
    name, ours = f"{_SHARDS.name} from MinIO, {rate >> 10} KiB/s a connection", runs.pop(OURS)
    rows = [Row(name, "s", _EIGHT, at_most=0.33).compare(ours, runs.pop(_EIGHT))]
    return rows + [Row(name, "s", tool).compare(ours, theirs) for tool, theirs in runs.items()]


def along_a_chain(bench: Bench) -> list[MeasuredRow]:
    """Time a download through a chain of three peers, with large-node values and without any."""
    rate = MIB * 3 // 8

    def seconds(build: Build) -> float:
        with _nodes(bench, 3, build) as nodes:
            model = serve_scenario(nodes.testbed, _SHARDS, nodes.folder / "model", bench.scale)
            nodes.start(hub_rate=rate, peer_rate=rate)
            return deliver(nodes.testbed.plugins, model)

    without_chart = "eight streams, four at a peer"
    sides = {
        OURS: partial(seconds, bench.build.with_values(_VALUES)),
        without_chart: partial(seconds, Build(bench.build.checkout, SETTINGS_STREAMS, {})),
    }
    runs = replace(bench, rounds=1).compare("large nodes, chain", sides)
    name = f"{_SHARDS.name} on 3 nodes, {rate >> 10} KiB/s a connection"
    return [Row(name, "s", without_chart, at_most=0.33, tracked=True).compare(*runs.values())]


def one_file(bench: Bench) -> list[MeasuredRow]:
    """Measure whether a node keeps up with the peer from which it downloads a one-file model.

    The node needs four connections for that, while the peer downloads from the hub.
    """
    build = bench.build.with_streams(SETTINGS_STREAMS)
    with _nodes(bench, 2, build) as nodes, ThreadPoolExecutor(2) as pool:
        model = serve_scenario(nodes.testbed, _ONE_FILE, nodes.folder / "model", bench.scale)
        nodes.start(hub_rate=MIB, peer_rate=2 * MIB)
        root, downstream = sorted(
            pool.map(lambda one: deliver([one], model), nodes.testbed.plugins)
        )
    name = f"{_ONE_FILE.name} with eight streams, a downstream peer at 2 MiB/s a connection"
    return [Row(name, "s", "its peer at 8 x 1 MiB/s", at_most=1.3).compare([downstream], [root])]


def interpreter(bench: Bench) -> list[MeasuredRow]:
    """Count the GIL's use by the middle one of three nodes, which reads and serves over TLS."""
    if not shutil.which(gil.COMPILER):
        bench.not_run(f"not installed: {gil.COMPILER}")
        return []
    defaults, large = _relay(bench, bench.build), _relay(bench, bench.build.with_values(_VALUES))
    takes = Row("takes of the GIL for the bytes, with the defaults", "per GiB", at_most=7000)
    held = Row("GIL held for the bytes", "ms per GiB", tracked=True)
    rest = Row("GIL held for requests, polls and the rest", "ms per GiB", tracked=True)
    return [
        takes.max_of([defaults.takes]),
        held.median_of([large.nanoseconds / 1e6]),
        rest.median_of([large.other_nanoseconds / 1e6]),
    ]


def _relay(bench: Bench, build: Build) -> gil.Usage:
    """Pass a model along three nodes, and return the middle one's use of the GIL per GiB."""
    bench.log(f"large nodes, GIL: {build.streams} streams, the code in {build.checkout}")
    with bench.scratch() as folder, _nodes(bench, 3, build, gil.prefix(folder)) as nodes:
        model = serve_scenario(nodes.testbed, _RELAYED, nodes.folder / "model", bench.scale)
        nodes.start()
        digest = model.artifact.digest
        chain = sorted(nodes.testbed.plugins, key=lambda plugin: rank(digest, plugin.node.name))
        before = gil.usage(folder, chain[1].pid)
        deliver(chain, model)
        after = gil.usage(folder, chain[1].pid)
    gib = model.source.size_bytes / (1 << 30)
    return gil.Usage(*((end - start) / gib for start, end in zip(before, after, strict=True)))
