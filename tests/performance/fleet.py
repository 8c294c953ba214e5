"""Concurrent downloads of one model, with a rate-limited link for each node and for the hub.

The links determine the time, so one round is enough. The baseline is `snapshot_download` on each
node.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from gpustack_delivery.decisions.line.order import rank
from spec_tests.targets.loopback import free_port
from tests.performance.bench import Bench
from tests.performance.contenders import snapshot
from tests.performance.downloads import empty
from tests.performance.links import Links, links
from tests.performance.rows import SNAPSHOT, MeasuredRow, Row
from tests.performance.scenarios import SMALL, Scenario, random_file, serve_scenario
from tests.performance.testbed import MIB, PluginProcess, ServedModel, Testbed, start_testbed

_NODE_COUNTS: Final = (1, 4, 8)
_LINK_BITS_PER_SECOND: Final = 100_000_000  # at twice that, eight plugins fill two cores
_MODEL: Final = Scenario("four files of 64 MiB", 4, 64 << 20, tls=False, limits={})
_ONE_FILE: Final = Scenario("one file of 256 MiB", 1, 256 << 20, tls=False, limits={})
_IN_ONE_FILE: Final = Row("8 nodes at once, the model in one file", "s", "one node", at_most=1.3)
_SCALED_OUT: Final = Row("7 nodes at once from one peer", "s", "one node", at_most=1.3)
_FROM_PEERS: Final = Row("from 4 peers at a quarter of the rate", "s", "one node", at_most=1.3)
_BESIDE_SLOW: Final = {
    place: Row(f"7 nodes beside a slow {name} one", "s", "one node", at_most=1.6)
    for place, name in ((0, "first"), (1, "second"), (4, "fifth"))
}
_REVISION: Final = Row(
    "a revision on another node: sent by the hub", "MiB", "what changed", at_most=1.1
)
_CHANGED_BYTES: Final = 1 << 20


def concurrent(bench: Bench) -> list[MeasuredRow]:
    """Deliver to one node, to four and to eight, with node-to-node sync."""
    nodes, port = max(_NODE_COUNTS), free_port()
    with (
        bench.scratch() as folder,
        start_testbed(nodes=nodes, peer_port=port, networks=folder) as testbed,
    ):
        names = [plugin.node.name for plugin in testbed.plugins]
        with links(folder, names, _LINK_BITS_PER_SECOND) as network:
            models = [
                serve_scenario(testbed, _MODEL, folder / f"for-{n}", bench.scale)
                for n in _NODE_COUNTS
            ]
            warm_up(testbed, folder)
            ours, theirs = {}, {}
            for count, model in zip(_NODE_COUNTS, models, strict=True):
                bench.log(f"fleet: nodes at once: {count}")
                ours[count] = measure(testbed, partial(deliver, testbed.plugins[:count], model))
                theirs[count] = _baseline(bench, testbed, names[:count], model, network)
            bench.log(f"fleet: {_IN_ONE_FILE.name}")
            single = serve_scenario(testbed, _ONE_FILE, folder / "single", bench.scale)
            in_one_file = deliver(testbed.plugins, single)
            bench.log("fleet: the next revision, on another node")
            revised = _next_revision(testbed, models[1], folder / "for-4")
            bench.log("fleet: seven more nodes, from one ready peer")
            scaled = _from_peers(testbed, testbed.plugins[1:], models[_NODE_COUNTS.index(1)])
            bench.log("fleet: one more node, from four ready peers")
            for name in names[:4]:
                network.limit(name, _LINK_BITS_PER_SECOND // 4)
            late = _from_peers(testbed, testbed.plugins[-1:], models[_NODE_COUNTS.index(4)])
            for name in names[:4]:
                network.limit(name, _LINK_BITS_PER_SECOND)
            beside_slow = {}
            for place, row in _BESIDE_SLOW.items():
                bench.log(f"fleet: {row.name}")
                other = serve_scenario(testbed, _MODEL, folder / f"slow-{place}", bench.scale)
                beside_slow[row] = _beside_a_slow_node(testbed, network, other, place)
    size_mib = sum(size for size, _ in model.source.files.values()) / MIB
    rows = [row for count in _NODE_COUNTS for row in _rows(count, size_mib, ours, theirs)]
    one = [ours[1][0]]
    rows.append(_IN_ONE_FILE.compare([in_one_file], one))
    rows += [row.compare([seconds], one) for row, seconds in beside_slow.items()]
    rows.append(_REVISION.compare([revised], [_CHANGED_BYTES / MIB]))
    return [*rows, _SCALED_OUT.compare([scaled], one), _FROM_PEERS.compare([late], one)]


def _baseline(
    bench: Bench, testbed: Testbed, nodes: Sequence[str], model: ServedModel, network: Links
) -> tuple[float, float]:
    """Measure `snapshot_download` on some nodes, whose copies all pass the hub's one link."""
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
    seconds, from_hub = measure(testbed, partial(deliver, plugins, model))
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
    """Return the others' seconds if one node of the line has a tenth of their link."""
    line = sorted(testbed.plugins, key=lambda plugin: rank(model.artifact.digest, plugin.node.name))
    slow = line.pop(place)
    network.limit_both_ways(slow.node.name, _LINK_BITS_PER_SECOND // 10)
    with ThreadPoolExecutor(1) as pool:
        delivered = pool.submit(deliver, [slow], model)
        seconds = deliver(line, model)
        network.limit_both_ways(slow.node.name, _LINK_BITS_PER_SECOND)
        delivered.result()
    return seconds


def _rows(
    count: int,
    size_mib: float,
    ours: dict[int, tuple[float, float]],
    theirs: dict[int, tuple[float, float]],
) -> list[MeasuredRow]:
    (seconds, sent_mib), (their_seconds, their_mib) = ours[count], theirs[count]
    what = f"{count} nodes at once" if count > 1 else "one node"
    time_row, sent_row = Row(what, "s", SNAPSHOT), Row(f"{what}: sent by the hub", "MiB", SNAPSHOT)
    rows = [
        time_row.compare([seconds], [their_seconds]),
        sent_row.compare([sent_mib], [their_mib]),
        Row(sent_row.name, "MiB", "the model's size", at_most=1.05).compare([sent_mib], [size_mib]),
    ]
    if count > 1:
        rows.append(Row(what, "s", "one node", at_most=1.3).compare([seconds], [ours[1][0]]))
    return rows


def measure(testbed: Testbed, deliver: Callable[[], float]) -> tuple[float, float]:
    """Return a delivery's duration in seconds and the MiB that the hub sent."""
    requests = testbed.world.hub.requests
    requests.clear()
    seconds = deliver()
    sent = sum(entry.sent_bytes for entry in requests.entries(method="GET"))
    return seconds, sent / MIB


def warm_up(testbed: Testbed, folder: Path) -> None:
    """Start every plugin, and have it deliver something small."""
    model = serve_scenario(testbed, SMALL, folder / "small")
    for plugin in testbed.plugins:
        plugin.start()
    for plugin in testbed.plugins:
        plugin.begin(plugin.call(model))
    deliver(testbed.plugins, model)


def deliver(plugins: Sequence[PluginProcess], model: ServedModel) -> float:
    """Return the seconds until the last node has mounted."""
    calls = [plugin.call(model, pod=model.artifact.name) for plugin in plugins]
    started = time.monotonic()
    with ThreadPoolExecutor(len(plugins)) as pool:
        list(pool.map(PluginProcess.mount, plugins, calls))
    seconds = time.monotonic() - started
    for plugin, call in zip(plugins, calls, strict=True):
        plugin.unmount(call)
    return seconds


def _snapshots(nodes: Sequence[str], model: ServedModel, network: Links, folder: Path) -> float:
    """Return the time of the slowest `snapshot_download`, excluding imports."""

    def download(node: str) -> float:
        with empty(folder / f"{node}-snapshot") as destination:
            return snapshot(model.source, destination, network.inside(node)).seconds

    with ThreadPoolExecutor(len(nodes)) as pool:
        return max(pool.map(download, nodes))
