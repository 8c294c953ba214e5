"""Benchmarks nine real plugins with a slow first node, a lost node, paused processes, or zones.

The links determine the time, so one round is enough. Each node has a link of 100 Mbit/s, and the
hub's own link has room for all of them.
"""

import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.node_store import ZONE_LABEL
from gpustack_delivery.decisions.chain.order import rank
from spec_tests import contract
from spec_tests.waiting import pause
from tests.performance.bench import Bench
from tests.performance.fleet import deliver, measure, warm_up
from tests.performance.links import Links, links
from tests.performance.rows import MeasuredRow, Row
from tests.performance.scenarios import Scenario, serve_scenario
from tests.performance.testbed import MIB, PluginProcess, ServedModel, Testbed, start_testbed

_NODES: Final = 9
_ZONES: Final = 3
_PEER_PORT: Final = 32445
_BITS_PER_SECOND: Final = 100_000_000
_MODEL: Final = Scenario("four files of 64 MiB", 4, 64 * MIB, tls=False)
_FAULT_SECONDS: Final = 10
_FROZEN_SECONDS: Final = 1.5
_ALARMS: Final = ("peer left:", "reading from the hub, because")
_HEALTHY: Final = "a healthy fleet"
_SIZE: Final = "the model's size"
_numbers = count()


@dataclass(frozen=True)
class _Fleet:
    bench: Bench
    testbed: Testbed
    network: Links
    folder: Path

    def new_model(self) -> tuple[ServedModel, list[PluginProcess]]:
        """Serve a new model; return it, and the plugins in the order in which they pass it on."""
        folder = self.folder / f"model-{next(_numbers)}"
        model = serve_scenario(self.testbed, _MODEL, folder, self.bench.scale)
        digest = model.artifact.digest
        return model, sorted(self.testbed.plugins, key=lambda one: rank(digest, one.node.name))

    def deliver(self, plugins: Sequence[PluginProcess], model: ServedModel) -> tuple[float, float]:
        """Mount a model on all `plugins`; return the seconds and the MiB that the hub sent."""
        return measure(self.testbed, partial(deliver, plugins, model))

    def iptables(self, plugin: PluginProcess, arguments: str) -> str:
        command = [*self.network.inside(plugin.node.name), "iptables", *arguments.split()]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout  # noqa: S603 - fixed words

    def alarms(self) -> int:
        """Count the log lines so far in which a plugin drops a peer or falls back to the origin."""
        log = self.testbed.world.backend.log.text
        return sum(log.count(alarm) for alarm in _ALARMS)


def troubles_and_zones(bench: Bench) -> list[MeasuredRow]:
    """Compare a healthy fleet with ones that have slow, lost or paused nodes, or three zones."""
    if not shutil.which("iptables"):
        bench.not_run("the uneven fleets need iptables")
        return []
    with (
        bench.scratch() as folder,
        start_testbed(bench.build, nodes=_NODES, peer_port=_PEER_PORT, networks=folder) as testbed,
        links(folder, list(testbed.world.nodes), _BITS_PER_SECOND) as network,
    ):
        network.limit_both_ways("hub", 10 * _BITS_PER_SECOND)
        warm_up(testbed, folder)
        fleet = _Fleet(bench, testbed, network, folder)
        model, chain = fleet.new_model()
        healthy_seconds, _ = fleet.deliver(chain, model)
        rows = [Row(_HEALTHY, "s", tracked=True).median_of([healthy_seconds])]
        for case in (_slow_root, _dropped_node, _lack_of_cpu, _zones):
            bench.log(f"uneven: {case.__name__.strip('_').replace('_', ' ')}")
            rows += case(fleet, healthy_seconds)
    return rows


def _size_mib(model: ServedModel) -> float:
    return model.source.size_bytes / MIB


def _slow_root(fleet: _Fleet, healthy_seconds: float) -> list[MeasuredRow]:
    model, (root, *others) = fleet.new_model()
    fleet.network.limit_both_ways(root.node.name, _BITS_PER_SECOND // 5)
    with ThreadPoolExecutor(1) as pool:
        delivered = pool.submit(deliver, [root], model)
        seconds, _ = fleet.deliver(others, model)
        fleet.network.limit_both_ways(root.node.name, _BITS_PER_SECOND)
        delivered.result()
    row = Row(
        "8 nodes beside a root with a fifth of the link", "s", _HEALTHY, at_most=1.4, tracked=True
    )
    return [row.compare([seconds], [healthy_seconds])]


def _dropped_node(fleet: _Fleet, healthy_seconds: float) -> list[MeasuredRow]:
    """Measure time and hub traffic when the fourth node loses all packets in mid-download."""
    model, others = fleet.new_model()
    lost = others.pop(3)
    drop = threading.Timer(_FAULT_SECONDS, fleet.iptables, [lost, "--append INPUT -j DROP"])
    with ThreadPoolExecutor(1) as pool:
        delivered = pool.submit(deliver, [lost], model)
        drop.start()
        seconds, sent_mib = fleet.deliver(others, model)
        drop.join()
        fleet.iptables(lost, "--flush INPUT")
        delivered.result()
    name = "8 nodes beside one that vanishes"
    sent = Row(f"{name}: sent by the hub", "MiB", _SIZE, at_most=1.2)
    return [
        Row(name, "s", _HEALTHY, at_most=1.15, tracked=True).compare([seconds], [healthy_seconds]),
        sent.compare([sent_mib], [_size_mib(model)]),
    ]


def _lack_of_cpu(fleet: _Fleet, _: float) -> list[MeasuredRow]:
    model, chain = fleet.new_model()
    alarms_before = fleet.alarms()
    with _freezing_in_turn(chain):
        _, sent_mib = fleet.deliver(chain, model)
    name = f"9 nodes that stand still for {_FROZEN_SECONDS} s in turn"
    sent = Row(f"{name}: sent by the hub", "MiB", _SIZE, at_most=1.15)
    return [
        Row(f"{name}: false alarms", "in the logs", at_most=0).max_of(
            [fleet.alarms() - alarms_before]
        ),
        sent.compare([sent_mib], [_size_mib(model)]),
    ]


@contextmanager
def _freezing_in_turn(plugins: Sequence[PluginProcess]) -> Iterator[None]:
    """Pause one plugin after another with SIGSTOP, as a busy machine or a CPU limit would."""
    ended = threading.Event()

    def freeze() -> None:
        for plugin in cycle(plugins):
            if ended.wait(2 * _FROZEN_SECONDS):
                return
            os.kill(plugin.pid, signal.SIGSTOP)
            ended.wait(_FROZEN_SECONDS)
            os.kill(plugin.pid, signal.SIGCONT)

    thread = threading.Thread(target=freeze)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _zones(fleet: _Fleet, healthy_seconds: float) -> list[MeasuredRow]:
    """Measure the traffic between three zones when no node has the model, and when one zone has."""
    plugins = fleet.testbed.plugins
    for number, plugin in enumerate(plugins):
        labels = {ZONE_LABEL: f"zone-{number % _ZONES}"}
        # The testbed has no worker, which would copy the label from the Node.
        fleet.testbed.world.api.patch(
            contract.API, "NodeModelStore", plugin.node.name, {"metadata": {"labels": labels}}
        )
        for other in range(_NODES):
            if other % _ZONES != number % _ZONES:
                fleet.iptables(plugin, f"--append INPUT --source 127.20.{other + 1}.0/24")
    cold, _ = fleet.new_model()
    seconds, _ = fleet.deliver(plugins, cold)
    cold_mib = _take_crossed_mib(fleet)
    warm, _ = fleet.new_model()
    first_zone = plugins[::_ZONES]
    deliver(first_zone, warm)
    pause(1)  # for their statuses
    _take_crossed_mib(fleet)
    deliver([plugin for plugin in plugins if plugin not in first_zone], warm)
    name, size = "9 nodes in three zones", [_size_mib(cold)]
    crossed = Row(f"{name}: sent between zones", "MiB", _SIZE, at_most=3.5)
    beside = Row(f"{name}, one zone ready: sent between zones", "MiB", _SIZE, at_most=3.5)
    return [
        Row(name, "s", "without zones", at_most=1.1, tracked=True).compare(
            [seconds], [healthy_seconds]
        ),
        crossed.compare([cold_mib], size),
        beside.compare([_take_crossed_mib(fleet)], size),
    ]


def _take_crossed_mib(fleet: _Fleet) -> float:
    """Return the MiB that nodes have received from other zones, and reset the iptables counters."""
    size_bytes = 0
    for plugin in fleet.testbed.plugins:
        listing = fleet.iptables(plugin, "--list INPUT --numeric --verbose --exact --zero")
        rules = [line.split() for line in listing.splitlines() if "127.20." in line]
        size_bytes += sum(int(rule[1]) for rule in rules)
    return size_bytes / MIB
