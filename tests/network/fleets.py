"""Simulated fleets as clouds have them: uneven, started over minutes, with deaths and with zones.

A node gets 0.64 GB/s from the origin and has a link of 2 GB/s, as with the chart's defaults on 25
Gbit/s. The origin has no limit in all, which flatters downloading alone.

The rules may be tuned with `TUNING_SEEDS`. Leave `RESERVED_SEEDS` to `make bench`, which shows
whether the tuning holds for fleets that nobody has looked at.
"""

from dataclasses import dataclass
from math import inf
from statistics import median
from typing import Final, NamedTuple

from gpustack_delivery.decisions.chain.state import HOP_SECONDS
from tests.unit.decisions.chain.fleet_simulation import LINK, Fleet

ORIGIN_RATE: Final = 0.64e9
LINK_RATE: Final = 2e9
TUNING_SEEDS: Final = (1, 2)
RESERVED_SEEDS: Final = (101, 102, 103)


class Outcome(NamedTuple):
    """A simulated fleet's download times and traffic, or upper limits for them.

    Attributes:
        median: the time of the median node, divided by that of the median node downloading alone.
        slowest: the same for the slowest node.
        copies: how often the origin has sent the model.
        crossed: how often the model has passed between zones.
    """

    median: float
    slowest: float
    copies: float
    crossed: float = 0


@dataclass(frozen=True)
class CloudFleet:
    """The parameters from which a simulated fleet is generated at random.

    Args:
        uneven: whether links and disks have a half to all of the rate, and one link in 16 a fifth.
        start_seconds: the time over which the nodes start.
        deaths: how many nodes vanish without a word, 10 to 60 seconds after their start.
        ready: how many nodes have the model already.
        ready_zones: over how many of the zones the ready nodes are spread; all if 0.
    """

    nodes: int
    gigabytes: float
    uneven: bool = False
    start_seconds: float = 0
    deaths: int = 0
    zones: int = 0
    ready: int = 0
    ready_zones: int = 0

    def build(self, seed: int) -> Fleet:
        """Generate the simulated fleet for a random seed, without running it."""
        fleet = Fleet(seed, self.nodes, self.gigabytes * 1e9 / LINK, origin_rate=inf, sharded=True)
        fleet.tick = HOP_SECONDS
        chance = fleet.random
        shuffled = chance.sample(fleet.nodes, self.nodes)
        for number, node in enumerate(shuffled):
            node.from_origin, node.up, node.down = ORIGIN_RATE, LINK_RATE, LINK_RATE
            node.starts_at += chance.uniform(0, self.start_seconds)
            if self.uneven:
                node.up *= 0.2 if number % 16 == 0 else chance.uniform(0.5, 1)
                node.down = min(node.up, LINK_RATE * chance.uniform(0.5, 1))
            if self.zones:
                fleet.zones[node.name] = number % self.zones
        allowed = [n for n in shuffled if fleet.zones.get(n.name, 0) < (self.ready_zones or inf)]
        for node in chance.sample(allowed, self.ready):
            fleet.make_ready(node)
        for node in chance.sample([n for n in shuffled if not n.done], self.deaths):
            node.dies_at = node.starts_at + chance.uniform(10, 60)
        return fleet


def outcome(fleet: Fleet) -> Outcome:
    """Simulate until all surviving nodes have the model, and return the times and traffic."""
    survivors = [node for node in fleet.nodes if not node.done and node.dies_at == inf]
    fleet.run(survivors)
    seconds = [node.done_at - node.starts_at for node in survivors]
    alone = [fleet.size / min(node.from_origin, node.down) for node in survivors]
    return Outcome(
        median(seconds) / median(alone),
        max(seconds) / max(alone),
        fleet.copies,
        fleet.crossed_bytes / fleet.size,
    )


ERRATIC: Final = "32 uneven and late nodes of which three die, 140 GB"
"""The fleet in which a death sometimes leaves a node at the origin, which costs up to one copy."""

LIMITS: Final = {
    "8 uneven nodes, 140 GB": (CloudFleet(8, 140, uneven=True), Outcome(0.75, 1.1, 1.15)),
    "32 uneven nodes, 16 GB": (CloudFleet(32, 16, uneven=True), Outcome(1.25, 1.25, 1.15)),
    "32 nodes that start over two minutes, 140 GB": (
        CloudFleet(32, 140, start_seconds=120),
        Outcome(0.6, 1, 1.15),
    ),
    "32 nodes of which six die, 140 GB": (CloudFleet(32, 140, deaths=6), Outcome(0.45, 0.45, 1.2)),
    ERRATIC: (
        CloudFleet(32, 140, uneven=True, start_seconds=120, deaths=3),
        Outcome(0.9, 1.1, 1.3),
    ),
    "24 nodes in three zones, 65 GB": (CloudFleet(24, 65, zones=3), Outcome(0.41, 0.41, 1.05, 3.5)),
    "24 nodes in three zones of which five are ready, 65 GB": (
        CloudFleet(24, 65, zones=3, ready=5),
        Outcome(0.41, 0.41, 0.05, 3.5),
    ),
}
