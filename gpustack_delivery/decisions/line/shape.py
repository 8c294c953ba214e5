"""Divides a fleet into lines, and a long line into branches.

Each node of a line adds a delay, so a large fleet does not form a single line. There is one line
for every two ready nodes, and a line whose delays would outlast the download forks into *branches*.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil
from typing import Final

from gpustack_delivery.decisions.line.state import (
    HOP_SECONDS,
    PERIOD_SECONDS,
    READY_PER_LINE,
    ByteCounts,
    LineState,
    Sources,
    View,
    usable_ready,
    visible,
    with_sources,
)

BRANCH_NODES: Final = 8
_UNBRANCHED_NODES: Final = 32  # such a line finishes before its nodes could decide to branch


def position_in_line(state: LineState, view: View) -> tuple[int, int]:
    """Return how many nodes precede this one in its own line, and the length of that line.

    Each line's head reads a whole copy from ready nodes. So that few copies cross into a zone, only
    the zone's own ready nodes give it more than one line. If there are too few ready nodes to give
    each zone a line, a single line passes through all zones.
    """
    ready = usable_ready(state, view)
    nodes = [view.node, *view.others]
    position = view.position
    if view.node in view.zones:
        zone_count = len({view.zones.get(node) for node in nodes})
        if len(ready) < min(READY_PER_LINE * zone_count, len(nodes)):
            return position, len(nodes)
        position = len(view.in_zone(view.others[:position]))
        ready = view.in_zone(ready)
        nodes = list(view.in_zone(nodes))
    if len(ready) >= len(nodes):
        return 0, 1
    length = ceil(len(nodes) / max(len(ready) // READY_PER_LINE, 1))
    return position % length, length


def branch(state: LineState, view: View, position: int, length: int) -> LineState:
    """Fork a line that is too long: every eighth node follows a node nearer to the head.

    A fork may halve the speed of the whole line, which pays only if the line's delays exceed the
    time of the download. The node therefore first watches the head for one period. Two branches
    leave each earlier one, so the longest path grows with the logarithm of the fleet.
    """
    counts = state.head_counts
    number, offset = divmod(position, BRANCH_NODES)
    if offset or not number or length <= _UNBRANCHED_NODES or len(counts) == 2:
        return state
    if counts and view.now - counts[0].at < PERIOD_SECONDS / 2:
        return state
    line = view.others[:position][::-1]
    head = visible(state, view, line[0])
    latest = ByteCounts.of(view, head)
    if head and not latest.theirs:  # its first bytes have yet to arrive
        return replace(state, head_counts=(latest,))
    state = replace(state, head_counts=(*counts, latest))
    if not (counts and head and head.head and _is_too_long(length, counts[0], latest, view)):
        return state
    parent, side = divmod(number - 1, 2)
    fork = visible(state, view, line[parent * BRANCH_NODES + side])
    if fork is None or fork.whole_only or fork.slow:
        return state
    return with_sources(replace(state, moved_at=view.now), Sources(fork.node, branch=True))


def _is_too_long(length: int, first: ByteCounts, latest: ByteCounts, view: View) -> bool:
    """Return whether relaying through `length` nodes takes longer than the download itself.

    `first` and `latest` are samples of the first node's progress, which give the download's speed.
    """
    speed = (latest.theirs - first.theirs) / (latest.at - first.at)
    return view.size_bytes <= speed * length * HOP_SECONDS
