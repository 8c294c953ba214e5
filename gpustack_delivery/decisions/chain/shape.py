"""Divides a fleet into chains, and a long chain into branches.

Each node of a chain adds a delay, so a large fleet does not form a single chain. There is one chain
for every two ready nodes, and a chain whose delays would outlast the download forks into
*branches*.
"""

from dataclasses import replace
from math import ceil
from typing import Final

from gpustack_delivery.decisions.chain.state import (
    HOP_SECONDS,
    PERIOD_SECONDS,
    READY_PER_CHAIN,
    ByteCounts,
    ChainFacts,
    ChainState,
    Sources,
    usable_ready,
    visible,
    with_sources,
)

BRANCH_NODES: Final = 8
_UNBRANCHED_NODES: Final = 32  # such a chain finishes before its nodes could decide to branch


def position_in_chain(state: ChainState, facts: ChainFacts) -> tuple[int, int]:
    """Return how many nodes precede this one in its own chain, and the length of that chain.

    Each chain's root reads a whole copy from ready nodes. So that few copies cross into a zone,
    only the zone's own ready nodes give it more than one chain. If there are too few ready nodes to
    give each zone a chain, a single chain passes through all zones.
    """
    ready = usable_ready(state, facts)
    nodes = [facts.node, *facts.others]
    position = facts.position
    if facts.node in facts.zones:
        zone_count = len({facts.zones.get(node) for node in nodes})
        if len(ready) < min(READY_PER_CHAIN * zone_count, len(nodes)):
            return position, len(nodes)
        position = len(facts.in_zone(facts.others[:position]))
        ready = facts.in_zone(ready)
        nodes = list(facts.in_zone(nodes))
    if len(ready) >= len(nodes):
        return 0, 1
    length = ceil(len(nodes) / max(len(ready) // READY_PER_CHAIN, 1))
    return position % length, length


def branch(state: ChainState, facts: ChainFacts, position: int, length: int) -> ChainState:
    """Fork a chain that is too long: every eighth node follows a node nearer to the root.

    A fork may halve the speed of the whole chain, which pays only if the chain's delays exceed the
    time of the download. The node therefore first watches the root for one period. Two branches
    leave each earlier one, so the longest path grows with the logarithm of the fleet.
    """
    counts = state.root_counts
    number, offset = divmod(position, BRANCH_NODES)
    if offset or not number or length <= _UNBRANCHED_NODES or len(counts) == 2:
        return state
    if counts and facts.now - counts[0].at < PERIOD_SECONDS / 2:
        return state
    chain = facts.others[:position][::-1]
    root = visible(state, facts, chain[0])
    latest = ByteCounts.of(facts, root)
    if root and not latest.theirs:  # its first bytes have yet to arrive
        return replace(state, root_counts=(latest,))
    state = replace(state, root_counts=(*counts, latest))
    if not (counts and root and root.is_root and _is_too_long(length, counts[0], latest, facts)):
        return state
    parent, side = divmod(number - 1, 2)
    fork = visible(state, facts, chain[parent * BRANCH_NODES + side])
    if fork is None or fork.whole_only or fork.slow:
        return state
    return with_sources(replace(state, moved_at=facts.now), Sources(fork.node, branch=True))


def _is_too_long(length: int, first: ByteCounts, latest: ByteCounts, facts: ChainFacts) -> bool:
    """Return whether relaying through `length` nodes takes longer than the download itself.

    `first` and `latest` are samples of the first node's progress, which give the download's speed.
    """
    speed = (latest.theirs - first.theirs) / (latest.at - first.at)
    return facts.size_bytes <= speed * length * HOP_SECONDS
