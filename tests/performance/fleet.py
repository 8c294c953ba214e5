"""Concurrent downloads of one model, with a rate-limited link for each node and for the hub.

The links determine the time, so most rows have one round. The baseline is `snapshot_download` on
each node.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from gpustack_delivery.decisions.chain.order import rank
from spec_tests.targets.loopback import free_port
from tests.performance import free_memory
from tests.performance.bench import Bench
from tests.performance.contenders import snapshot
from tests.performance.downloads import empty
from tests.performance.links import Links, links
from tests.performance.rows import SNAPSHOT, MeasuredRow, Row
from tests.performance.scenarios import SMALL, Scenario, random_file, serve_scenario
from tests.performance.testbed import MIB, PluginProcess, ServedModel, Testbed, start_testbed

_NODES: Final = 8
_NODE_COUNTS: Final = (1, _NODES)
_MOST_ROUNDS: Final = 3
_LINK_BITS_PER_SECOND: Final = 100_000_000  # at twice that, eight plugins fill two cores
_MODEL: Final = Scenario("four files of 64 MiB", 4, 64 << 20, tls=False)
_ONE_FILE: Final = Scenario("one file of 256 MiB", 1, 256 << 20, tls=False)
_IN_ONE_FILE: Final = Row(
    "8 nodes at once, the model in one file", "s", "one node", at_most=1.45, tracked=True
)
_SCALED_OUT: Final = Row(
    "7 nodes at once from one peer", "s", "one node", at_most=1.3, tracked=True
)
_FROM_PEERS: Final = Row(
    "from 4 peers at a quarter of the rate", "s", "one node", at_most=1.3, tracked=True
)
_BESIDE_SLOW: Final = {
    place: Row(f"7 nodes beside a slow {name} one", "s", "one node", at_most=1.6, tracked=True)
    for place, name in ((0, "first"), (1, "second"), (4, "fifth"))
}
_REVISION: Final = Row(
    "a revision on another node: sent by the hub", "MiB", "what changed", at_most=1.1
)
_CHANGED_BYTES: Final = 1 << 20


class _Run(NamedTuple):
    """A model's size, with the time and hub traffic of the plugins and of `snapshot_download`."""

    size_mib: float
    seconds: float
    sent_mib: float
    their_seconds: float = 0.0
    their_sent_mib: float = 0.0


def concurrent(bench: Bench) -> list[MeasuredRow]:
    """Measure time and hub traffic for one node and for eight."""
    # With the other tool, a round takes four minutes.
    rounds = [_at_once(bench) for _ in range(min(bench.rounds, _MOST_ROUNDS))]
    return [row for count in _NODE_COUNTS for row in _rows(count, rounds)]


@contextmanager
def _new_fleet(bench: Bench) -> Iterator[tuple[Testbed, Links, Path]]:
    """Start plugins with empty caches, and yield them with their links and a folder for models."""
    with (
        bench.scratch() as folder,
        start_testbed(bench.build, nodes=_NODES, peer_port=free_port(), networks=folder) as testbed,
        links(folder, _names(testbed.plugins), _LINK_BITS_PER_SECOND) as network,
    ):
        warm_up(testbed, folder)
        yield testbed, network, folder


def _names(plugins: Sequence[PluginProcess]) -> list[str]:
    return [plugin.node.name for plugin in plugins]


def _at_once(bench: Bench) -> dict[int, _Run]:
    """Time simultaneous downloads on each number of nodes, by plugin and by `snapshot_download`."""
    runs = {}
    with _new_fleet(bench) as (testbed, network, folder):
        for count in _NODE_COUNTS:
            bench.log(f"fleet: nodes at once: {count}")
            plugins = testbed.plugins[:count]
            model = serve_scenario(testbed, _MODEL, folder / f"for-{count}", bench.scale)
            ours = measure(testbed, partial(deliver_on_kept_memory, plugins, model))
            theirs: tuple[float, ...] = ()
            if bench.other_tools:
                theirs = _baseline(bench, testbed, _names(plugins), model, network)
            runs[count] = _Run(model.source.size_bytes / MIB, *ours, *theirs)
    return runs


def shapes(bench: Bench) -> list[MeasuredRow]:
    """Benchmark a one-file model, a slow node, peers that have the model, and a new revision."""
    seconds = {}
    with _new_fleet(bench) as (testbed, network, folder):
        plugins = testbed.plugins

        def model_for(row: Row, name: str, scenario: Scenario = _MODEL) -> ServedModel:
            bench.log(f"fleet shapes: {row.name}")
            return serve_scenario(testbed, scenario, folder / name, bench.scale)

        alone = serve_scenario(testbed, _MODEL, folder / "alone", bench.scale)
        one_node_seconds = deliver(plugins[:1], alone)
        seconds[_IN_ONE_FILE] = deliver(plugins, model_for(_IN_ONE_FILE, "single", _ONE_FILE))
        for place, row in _BESIDE_SLOW.items():
            model = model_for(row, f"slow-{place}")
            seconds[row] = _beside_a_slow_node(testbed, network, model, place)

        model = model_for(_SCALED_OUT, "on-one")
        deliver(plugins[:1], model)
        seconds[_SCALED_OUT] = _from_peers(testbed, plugins[1:], model)

        model = model_for(_FROM_PEERS, "on-four")
        deliver(plugins[:4], model)
        revised_mib = _next_revision(testbed, model, folder / "on-four")
        for name in _names(plugins[:4]):
            network.limit(name, _LINK_BITS_PER_SECOND // 4)
        seconds[_FROM_PEERS] = _from_peers(testbed, plugins[-1:], model)
    rows = [row.compare([taken], [one_node_seconds]) for row, taken in seconds.items()]
    return [*rows, _REVISION.compare([revised_mib], [_CHANGED_BYTES / MIB])]


def _baseline(
    bench: Bench, testbed: Testbed, nodes: Sequence[str], model: ServedModel, network: Links
) -> tuple[float, float]:
    """Run `snapshot_download` on all `nodes` at once; return the seconds and the MiB sent."""
    with bench.scratch() as folder:
        download = partial(measure, testbed, partial(_snapshots, nodes, model, network, folder))
        runs = replace(bench, rounds=1).compare(
            "fleet",
            {SNAPSHOT: download},
            seconds_of=lambda run: run[0],
            links_seconds=len(nodes) * model.source.size_bytes * 8 / _LINK_BITS_PER_SECOND,
        )
    return runs[SNAPSHOT][0]


def _from_peers(testbed: Testbed, plugins: Sequence[PluginProcess], model: ServedModel) -> float:
    """Return the seconds to deliver a model that other nodes have."""
    seconds, from_hub = measure(testbed, partial(deliver_on_kept_memory, plugins, model))
    assert from_hub < 1, "a node downloaded from the hub instead of its peers"
    return seconds


def _next_revision(testbed: Testbed, model: ServedModel, folder: Path) -> float:
    """Return the MiB that the hub sends a node for a revision that adds one file."""
    revised = folder.with_name("revised")
    shutil.copytree(folder, revised, copy_function=os.link)
    added = (_CHANGED_BYTES, random_file(revised / "template.json", _CHANGED_BYTES))
    model = testbed.model("revised", revised, {**model.source.files, "template.json": added})
    return measure(testbed, partial(deliver, testbed.plugins[4:5], model))[1]


def _beside_a_slow_node(testbed: Testbed, network: Links, model: ServedModel, place: int) -> float:
    """Return the other nodes' download time while one node's link has a tenth of its speed.

    `place` is the slow node's position in the order in which the nodes pass the model on.
    """
    chain = sorted(
        testbed.plugins, key=lambda plugin: rank(model.artifact.digest, plugin.node.name)
    )
    slow = chain.pop(place)
    network.limit_both_ways(slow.node.name, _LINK_BITS_PER_SECOND // 10)
    with ThreadPoolExecutor(1) as pool:
        delivered = pool.submit(deliver, [slow], model)
        seconds = deliver(chain, model)
        network.limit_both_ways(slow.node.name, _LINK_BITS_PER_SECOND)
        delivered.result()
    return seconds


def _rows(count: int, rounds: Sequence[Mapping[int, _Run]]) -> list[MeasuredRow]:
    """Return the report rows for the time and hub traffic of downloads on `count` nodes."""
    runs = [each[count] for each in rounds]
    seconds = [run.seconds for run in runs]
    sent_mib = [run.sent_mib for run in runs]
    what = f"{count} nodes at once" if count > 1 else "one node"
    sent = f"{what}: sent by the hub"
    copies = Row(sent, "MiB", "the model's size", at_most=1.05)
    rows = []
    if runs[0].their_seconds:
        rows += [
            Row(what, "s", SNAPSHOT).compare(seconds, [run.their_seconds for run in runs]),
            Row(sent, "MiB", SNAPSHOT).compare(sent_mib, [run.their_sent_mib for run in runs]),
        ]
    rows.append(copies.compare(sent_mib, [run.size_mib for run in runs]))
    if count > 1:
        alone = [each[1].seconds for each in rounds]
        rows.append(Row(what, "s", "one node", at_most=1.3, tracked=True).compare(seconds, alone))
    else:
        link = [run.size_mib * MIB * 8 / _LINK_BITS_PER_SECOND for run in runs]
        row = Row(what, "s", "what the link allows", at_most=1.25, tracked=True)
        rows.append(row.compare(seconds, link))
    return rows


def measure(testbed: Testbed, deliver: Callable[[], float]) -> tuple[float, float]:
    """Return a delivery's duration in seconds and the MiB that the hub sent."""
    requests = testbed.world.hub.requests
    requests.clear()
    seconds = deliver()
    sent = sum(entry.sent_bytes for entry in requests.entries(method="GET"))
    return seconds, sent / MIB


def warm_up(testbed: Testbed, folder: Path) -> None:
    """Start every plugin, and have it download and mount a small model."""
    model = serve_scenario(testbed, SMALL, folder / "small")
    for plugin in testbed.plugins:
        plugin.start()
    for plugin in testbed.plugins:
        plugin.begin(plugin.call(model))
    deliver(testbed.plugins, model)


def deliver(plugins: Sequence[PluginProcess], model: ServedModel) -> float:
    """Mount a model on all nodes at once, then unmount; return the seconds to the last mount."""
    calls = [plugin.call(model, pod=model.artifact.name) for plugin in plugins]
    started = time.monotonic()
    with ThreadPoolExecutor(len(plugins)) as pool:
        list(pool.map(PluginProcess.mount, plugins, calls))
    seconds = time.monotonic() - started
    for plugin, call in zip(plugins, calls, strict=True):
        plugin.unmount(call)
    return seconds


def deliver_on_kept_memory(plugins: Sequence[PluginProcess], model: ServedModel) -> float:
    """Like `deliver`, but first provide the memory, whose first use would cost a VM much CPU."""
    with free_memory.kept(len(plugins) * model.source.size_bytes):
        return deliver(plugins, model)


def _snapshots(nodes: Sequence[str], model: ServedModel, network: Links, folder: Path) -> float:
    """Return the time of the slowest `snapshot_download`, excluding imports."""

    def download(node: str) -> float:
        with empty(folder / f"{node}-snapshot") as destination:
            return snapshot(model.source, destination, network.inside(node)).seconds

    with ThreadPoolExecutor(len(nodes)) as pool:
        return max(pool.map(download, nodes))
