"""Benchmarks of fleets too large to run: simulated downloads, and peer lookups by 1,000 nodes."""

import threading
import time
from contextlib import closing
from statistics import fmean

import msgspec

from emulator.clock import ManualClock
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, PODS
from gpustack_delivery.kube.client import PAGE_SIZE
from gpustack_delivery.peers.client import PeerClient
from gpustack_delivery.peers.directory import Directory
from gpustack_delivery.peers.options import PeerOptions
from gpustack_delivery.ports import ListPage
from tests.network.fleets import ERRATIC, LIMITS, RESERVED_SEEDS, outcome
from tests.performance.bench import Bench
from tests.performance.rows import MeasuredRow, Row
from tests.unit.decisions.chain.fleet_simulation import LINK, Fleet

_MANY_SEEDS = range(RESERVED_SEEDS[0], RESERVED_SEEDS[0] + 30)
_COPIES = "sent by the hub"
_MEASURES = (
    ("the median node", "of its time alone"),
    ("the slowest node", "of its time alone"),
    (_COPIES, "copies"),
    ("sent between zones", "copies"),
)
_NODES = 1000
_DIGESTS = [f"sha256:{number:064x}" for number in range(256)]


def slow_node(bench: Bench) -> list[MeasuredRow]:
    """Simulate how much one slow node, at various places in the chain of peers, delays 99 more."""

    def seconds(place: int | None) -> float:
        fleet = Fleet(1, 100, 700 * bench.scale)
        if place is not None:
            fleet.nodes[place].up = fleet.nodes[place].down = 0.4 * LINK
        return fleet.run([node for node in fleet.nodes if node.place != place])

    name = "99 simulated nodes, 700 GB, beside one at 40 % of their speed"
    worst = max(map(seconds, (0, 1, 50)))
    return [Row(name, "s", "none slow", at_most=1.25).compare([worst], [seconds(None)])]


def cloud_fleets(bench: Bench) -> list[MeasuredRow]:
    """Simulate downloads on each cloud fleet of `LIMITS`, and report its worst results.

    The random seeds are ones that were not used for tuning.
    """
    rows = []
    for name, (kind, limits) in LIMITS.items():
        bench.log(f"cloud fleets: {name}")
        outcomes = [outcome(kind.build(seed)) for seed in RESERVED_SEEDS]
        measures = zip(_MEASURES, limits, zip(*outcomes, strict=True), strict=True)
        for (measure, unit), limit, values in measures:
            row = Row(f"{name}: {measure}", unit, at_most=limit)
            if (name, measure) == (ERRATIC, _COPIES):
                # The worst of three seeds is a matter of luck here, so the limit is on a mean.
                mean = fmean(outcome(kind.build(seed)).copies for seed in _MANY_SEEDS)
                mean_row = Row(f"{row.name}, mean of {len(_MANY_SEEDS)} seeds", unit, at_most=1.2)
                rows += [Row(row.name, unit).max_of(values), mean_row.max_of([mean])]
            elif limit:
                rows.append(row.max_of(values))
    return rows


def lookups(bench: Bench) -> list[MeasuredRow]:
    """Measure one plugin's CPU time when 1,000 nodes ask it at once which peers have a model."""
    found = []
    for models in (10, 50, 255):
        name = f"lookups of {_NODES} nodes with {models} models each, at the plugin that lists"
        kube = _ListedFleet(models)
        seconds, listings = [], []
        for _ in bench.each(name):
            kube.listings = 0
            seconds.append(_round(kube))
            listings.append(kube.listings)
        found.append(Row(name, "CPU s").median_of(seconds))
        found.append(Row(f"{name}: of all nodes", "listings", at_most=2).max_of(listings))
    return found


def _round(kube: _ListedFleet) -> float:
    """Return the CPU seconds in which one plugin answers a peer lookup from every node.

    The clock is frozen while the lookups arrive, or a busy machine would spread them out.
    """
    spent, clock = [], ManualClock()

    def ask() -> None:
        began = time.thread_time()
        assert directory.look_up_for_peer(_DIGESTS[-1])
        spent.append(time.thread_time() - began)

    with closing(PeerClient(PeerOptions(authentication="none"))) as client:
        directory = Directory(kube, client, clock, "node-0", "bench")
        ask()
        threads = [threading.Thread(target=ask, daemon=True) for _ in range(_NODES - 1)]
        for thread in threads:
            thread.start()
        clock.wait_idle()
        clock.advance(3)
        for thread in threads:
            thread.join()
    assert len(spent) == _NODES
    return sum(spent)


class _ListedFleet:
    """A fake Kubernetes client that lists 1,000 plugin Pods and NodeModelStores from memory."""

    def __init__(self, models: int) -> None:
        self.listings = 0
        ready = {"state": "Ready", "sizeBytes": 1 << 30, "source": "Peer"}
        ready["lastUsedTime"] = "2026-01-01T00:00:00Z"
        entries = [ready | {"digest": digest} for digest in _DIGESTS[:models]]
        entries.append({"digest": _DIGESTS[-1], "state": "Downloading", "sizeBytes": 1 << 30})
        names = [f"node-{number}" for number in range(_NODES)]
        status = {"models": entries, "peerFingerprint": "0" * 64}
        stores = [{"metadata": {"name": name}, "status": status} for name in names]
        self._items = {
            resource: [msgspec.json.encode(item) for item in items]
            for resource, items in ((PODS, map(_pod, names)), (NODE_MODEL_STORES, stores))
        }

    def within(self, _seconds):
        return self

    def list_page(self, selection, continue_token=""):
        start = int(continue_token or 0)
        self.listings += not start and selection.resource == NODE_MODEL_STORES
        end = start + (selection.page_size or PAGE_SIZE)
        items = [msgspec.json.decode(item) for item in self._items[selection.resource][start:end]]
        following = str(end) if end < _NODES else ""
        return ListPage(items=items, resource_version="1", continue_token=following)


def _pod(node: str) -> dict:
    container = {"ports": [{"name": "peer-sync", "containerPort": 32445}]}
    return {
        "metadata": {"name": f"plugin-{node}", "namespace": "bench"},
        "spec": {"nodeName": node, "containers": [container]},
        "status": {"podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
    }
