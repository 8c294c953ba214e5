"""Simulates models of realistic size on large fleets, compared with each node downloading alone.

`python -m tests.performance.real_models` prints the table of docs/large-nodes.md.
"""

import sys
from dataclasses import dataclass
from math import inf
from typing import Final

from gpustack_delivery.decisions.chain.state import HOP_SECONDS, PERIOD_SECONDS
from tests.performance.bench import Bench
from tests.performance.rows import MeasuredRow, Row
from tests.unit.decisions.chain.fleet_simulation import LINK, Fleet


@dataclass(frozen=True, slots=True)
class Rates:
    """The bytes per second that one node gets from the hub, and over its link to other nodes."""

    hub: float
    peers: float


DEFAULTS: Final = Rates(hub=2e9, peers=2e9)  # what the interpreter handles in buffers of 2 MiB
MODEST_HUB: Final = Rates(hub=640e6, peers=2e9)
LARGE_NODES: Final = Rates(hub=3e9, peers=3e9)  # 64 streams fill a link of 25 Gbit/s


def simulate(count: int, gigabytes: float, rates: Rates, *, ready=0, sharded=True) -> Fleet:
    """Simulate `count` nodes that download one model at once, and return the finished fleet."""
    fleet = Fleet(1, count, gigabytes * 1e9 / LINK, origin_rate=inf, sharded=sharded)
    fleet.tick = HOP_SECONDS
    for node in fleet.nodes:
        node.from_origin, node.up, node.down = rates.hub, rates.peers, rates.peers
    for node in fleet.random.sample(fleet.nodes, ready):
        fleet.make_ready(node)
    fleet.run(fleet.nodes)
    return fleet


def slowest(fleet: Fleet) -> float:
    """Return the longest time that a node has taken."""
    return max(node.done_at - node.starts_at for node in fleet.nodes if node.done_at < inf)


def many_nodes(bench: Bench) -> list[MeasuredRow]:
    """Simulate a 16 GB model on 500 and 1,000 nodes; compare the slowest with a direct download."""
    rows = []
    for name, count, rates, options, limit in (
        ("500 simulated nodes, 200 of them ready", 500, MODEST_HUB, {"ready": 200}, 0.6),
        ("500 simulated nodes", 500, MODEST_HUB, {}, 2.5),
        ("1,000 simulated nodes, all links equal", 1000, Rates(LINK, LINK), {}, 2.5),
    ):
        bench.log(f"many nodes: {name}")
        seconds = slowest(simulate(count, 16, rates, **options))
        row = Row(f"{name}, 16 GB", "s", "each alone", at_most=limit)
        rows.append(row.compare([seconds], [16e9 / rates.hub]))
    return rows


def main() -> None:
    for gigabytes in (16, 140, 700):
        for values, rates in (("defaults", DEFAULTS), ("large nodes", LARGE_NODES)):
            fleets = (slowest(simulate(count, gigabytes, rates)) for count in (8, 500))
            one = PERIOD_SECONDS + gigabytes * 1e9 / rates.hub  # it first waits for other nodes
            cells = (f"{seconds:,.0f} s" for seconds in (one, *fleets))
            sys.stdout.write(f"| {gigabytes} GB | {values} | {' | '.join(cells)} |\n")


if __name__ == "__main__":
    main()
