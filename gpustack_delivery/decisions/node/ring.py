"""Chooses where a node reads a tree from: another downloading node, ready nodes, or the hub.

The aim is that the hub sends one copy, however many nodes need the tree. Nodes that download it at
the same time form a *line*, in which each node *follows* the one before it and reads its bytes as
they arrive. Only the first node, the *head*, reads from outside the line: from *ready* nodes, which
have published the tree, or else from the hub.

There is no election. Each node applies the rules of `choose` by itself, every two seconds and after
every failure. Nodes that start together still agree, because all of them sort the nodes by `rank`.
Each follows the nearest node of a lower rank, and the node with the lowest finds none and becomes
the head. Progress counts for more than rank, so a node that starts late joins the end of the line.
Outdated information can produce two heads. That only costs extra bytes from the hub, until one of
the heads sees the other and steps down. The *ring* is not the line: it is the order in which one
node searches the others for a node to follow (see `ring_order`).

Each node of a line adds a delay, so a large fleet does not form a single line. There is one line
for every two ready nodes, and a line whose delays would outlast the download forks into *branches*.

`line_state` has the inputs and the state of these rules, and defines the terms *pass over*, *level*
and *clearly behind*. `trials` finds slow nodes, `patience` limits what broken ones can cost, and
`shares` lets other nodes help a head at the hub. docs/peer-sync.md is the operators' description.

The functions change nothing and return a new state. They do no I/O themselves, but `View.see` may
send a request, so they look at as few other nodes as possible.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import ceil
from typing import Final

from gpustack_delivery.decisions.node.line_state import (
    READY_SOURCES,
    STEPS,
    ByteCounts,
    Follower,
    Neighbour,
    RouteState,
    Sources,
    View,
    is_behind,
    usable_ready,
    visible,
    with_sources,
)
from gpustack_delivery.decisions.node.patience import Cause, Detour
from gpustack_delivery.decisions.node.slow_sources import BOTTLENECK_COOLDOWN_SECONDS, Cooldowns

PERIOD_SECONDS: Final = 2.0
"""How often sources are chosen and speeds are measured.

A new download also waits this long for the nodes that started with it to write their statuses.
"""
STALL_SECONDS: Final = 300.0
"""How long a node waits without progress before it becomes a head, if no detour ends the wait.

That happens only to a node that cannot reach the API server or the hub. The time is multiplied by
the number of downloading nodes of a lower rank, if there are any.
"""
HOP_SECONDS: Final = 0.1
"""The delay that each node adds to a line, as measured between real plugins."""
SLOW_HOP_SECONDS: Final = 3 * HOP_SECONDS
BRANCH_NODES: Final = 8
_UNBRANCHED_NODES: Final = 32  # such a line is through before its nodes could decide to branch


def rank(digest: str, node: str) -> bytes:
    """Return the key that orders a digest's line. Every release must compute the same key."""
    return hashlib.sha256(f"{digest} {node}".encode()).digest()


def ring_order(digest: str, own_node: str, nodes: Iterable[str]) -> list[str]:
    """Return the other nodes in the order in which this node considers following them.

    The nodes of a lower rank come first, the nearest first. The order then wraps around, and
    continues downwards from the highest rank.
    """
    own = rank(digest, own_node)
    ranks = sorted(((rank(digest, n), n) for n in nodes if n != own_node), reverse=True)
    return [n for place, n in ranks if place < own] + [n for place, n in ranks if place > own]


def reading_order(own_node: str, nodes: Iterable[str]) -> list[str]:
    """Return ready nodes in an order that differs for each reader, which spreads the load."""
    return sorted((n for n in nodes if n != own_node), key=lambda node: rank(own_node, node))


def first_follower(known: Follower | None, wanted: Follower, size_bytes: int) -> Follower:
    """Return which of two nodes is the first follower of this one.

    A second follower would halve the uplink, so only the first follower stays, and the other node
    moves on (see `_choose_upstream`). The new node, `wanted`, replaces the `known` follower if
    `known` is slow, is passed over by `wanted`, or is clearly behind it. It never does so if
    `known` passes it over. A slow node replaces only a slow node that it passes over.
    """
    if known is None or known.node == wanted.node:
        return wanted
    if wanted.node in known.passed:
        return known
    lags = known.slow or is_behind(known.held_bytes, wanted.held_bytes, size_bytes)
    overtakes = known.node in wanted.passed and (known.slow or not wanted.slow)
    return wanted if overtakes or (lags and not wanted.slow) else known


def begin(now: float, ready: Sequence[str]) -> RouteState:
    """Return the state for the first period: ready nodes only, as the line is not yet known."""
    return RouteState(now, sources=Sources(ready=tuple(ready[:READY_SOURCES])))


def choose(state: RouteState, view: View) -> RouteState:
    """Return the state with the sources that the node should read from now.

    A node on a detour is a head at the hub. For any other, the first case that applies decides:

    1. There are enough ready nodes for several lines, and this node begins one. It is a head.
    2. The node is a head, and no other node displaces it. It remains a head.
    3. The node has made no progress for too long. It becomes a head (see `_end_wait`).
    4. It begins a branch. It follows a node near the head.
    5. No other node leads it. It becomes a head.
    6. The node that leads it cannot serve a partial download. It reads from ready nodes if there
       are any, and otherwise waits.
    7. It follows the node that leads it, or a node further down that node's line.
    """
    if view.held_bytes != state.held_bytes:
        state = replace(state, held_bytes=view.held_bytes, moved_at=view.now)
    state = replace(state, needs_lookup=False, stranded=False)
    if view.detour:
        return _on_detour(state, view, view.detour)
    state = replace(state, abandoned=())
    length = _line_length(state, view)
    begins_line = length <= len(view.ring) and view.position % length == 0
    if begins_line or _stays_head(state, view):
        return _as_head(state, view)
    if _has_waited_enough(state, view):
        return _end_wait(state, view)
    return _in_line(_branch(state, view, length), view)


def _in_line(state: RouteState, view: View) -> RouteState:
    """Choose the node to follow, or become a head if there is none."""
    leader = _leader(state, view)
    if leader is None:
        return _as_head(state, view)
    if leader.whole_only:
        return with_sources(state, Sources(ready=usable_ready(state, view)[:READY_SOURCES]))
    if state.sources == Sources(leader.node, branch=True):
        return state
    return _choose_upstream(leader, state, view)


def _line_length(state: RouteState, view: View) -> int:
    """Return how many nodes form one line.

    No line is needed if there is a ready node for each downloading one. Otherwise each line gets
    two ready nodes, because heads choose theirs at random and do not load them evenly.
    """
    ready, downloading = len(usable_ready(state, view)), len(view.ring) + 1
    return 1 if ready >= downloading else ceil(downloading / max(ready // 2, 1))


def _branch(state: RouteState, view: View, length: int) -> RouteState:
    """Let every eighth node of a line that is too long begin a branch.

    A fork may halve the speed of the whole line, which pays only if the line's delays exceed the
    time of the download. The node therefore first watches the head for one period. Two branches
    leave each earlier one, so the longest path grows with the logarithm of the fleet.
    """
    place, counts = view.position % length, state.head_counts
    branch, offset = divmod(place, BRANCH_NODES)
    if offset or not branch or length <= _UNBRANCHED_NODES or len(counts) == 2:
        return state
    if counts and view.now - counts[0].at < PERIOD_SECONDS / 2:
        return state
    line = view.ring[:place][::-1]
    head = visible(state, view, line[0])
    latest = ByteCounts(view.now, view.received_bytes, head.held_bytes if head else 0)
    if head and not latest.theirs:  # its first bytes have yet to arrive
        return replace(state, head_counts=(latest,))
    state = replace(state, head_counts=(*counts, latest))
    if not (counts and head and head.head):
        return state
    speed = (latest.theirs - counts[0].theirs) / (latest.at - counts[0].at)
    too_long = view.size_bytes - latest.theirs <= speed * length * HOP_SECONDS
    parent, side = divmod(branch - 1, 2)
    fork = visible(state, view, line[parent * BRANCH_NODES + side]) if too_long else None
    if fork is None or fork.whole_only or fork.slow:
        return state
    return with_sources(replace(state, moved_at=view.now), Sources(fork.node, branch=True))


def _on_detour(state: RouteState, view: View, detour: Detour) -> RouteState:
    """Read from the hub, and pass over the abandoned sources once they are known to be at fault."""
    state = replace(state, abandoned=state.sources.nodes or state.abandoned)
    if detour.faster and detour.cause is Cause.SOURCE:
        passed = state.passed.plus(state.abandoned, view.now, BOTTLENECK_COOLDOWN_SECONDS)
        state = replace(state, passed=passed, abandoned=())
    return with_sources(state, Sources(hub=True))


def _stays_head(state: RouteState, view: View) -> bool:
    # Helpers may be ahead by what they have fetched for this node.
    helpers = {*state.sharing.helpers.values(), *state.sharing.dismissed}
    rivals = (other for other in _others(state, view) if other.head or other.node not in helpers)
    return state.head and not any(_displaces(other, view) for other in rivals)


def _has_waited_enough(state: RouteState, view: View) -> bool:
    """Return whether the wait for progress is over. Nodes of a higher rank wait longer.

    The nodes of a stuck line thus turn to the hub one after the other, and not all at once. Only
    the two lowest ranks wait equally long.
    """
    return view.now - state.moved_at >= STALL_SECONDS * max(1, view.position)


def _leader(state: RouteState, view: View) -> Neighbour | None:
    """Return the node that leads this one, or None if no node does.

    The followed node remains the leader while it has new bytes, or while this node has made
    progress within the last period. Otherwise the first node in the ring that `_leads` is chosen.
    """
    source = visible(state, view, state.sources.followed)
    # Nodes that change their sources at the same time can form a cycle. No bytes arrive then, so
    # after one period they fall back to the order of ranks, which breaks the cycle.
    if source and (source.has_new_bytes or view.now - state.moved_at < PERIOD_SECONDS):
        return source
    if source and state.sources.branch and _leads(source, view):
        return source
    return next((other for other in _others(state, view) if _leads(other, view)), None)


def _choose_upstream(source: Neighbour, state: RouteState, view: View) -> RouteState:
    """Follow `source`, or move down its line if it already has another follower.

    Slow nodes belong at the end, so a node that is not slow goes in front of them.
    """
    for _ in range(STEPS):
        first = visible(state, view, source.follower)
        if first is None or (first.slow and not state.slow):
            break
        # That follower has taken this node's place because it found this node to be a bottleneck.
        if view.node in first.passed:
            state = replace(state, slow_until=view.now + BOTTLENECK_COOLDOWN_SECONDS)
        source = _further_down(source, first, state, view)
    visited = {source.node}
    while source.slow and not state.slow:  # move back up, past the slow nodes
        above = visible(state, view, source.source)
        if above is None or above.node in visited:
            break
        source = above
        visited.add(above.node)
    return with_sources(state, Sources(source.node))


def _further_down(source: Neighbour, first: Neighbour, state: RouteState, view: View) -> Neighbour:
    """Return the end of the line behind `source`, or its first follower if the end is far behind.

    A node that moves down step by step takes half of one uplink after the other. It therefore
    rather waits at the end, unless that would take longer than the line's own delay explains.
    """
    is_in_line = source.last == (view.last or view.node)
    end = visible(state, view, state.sources.followed if is_in_line else source.last)
    if end is None or end.node == source.node:
        return first
    speed = view.received_bytes / max(state.moved_at - view.began_at, PERIOD_SECONDS)
    bytes_under_way = speed * len(view.ring) * SLOW_HOP_SECONDS
    return end if end.has_new_bytes or view.held_bytes - end.held_bytes < bytes_under_way else first


def _leads(other: Neighbour, view: View) -> bool:
    """Return whether this node should follow, or wait for, another downloading node.

    A node that has new bytes leads if it is clearly ahead, or if no node is ready. A `whole_only`
    node leads if it has more bytes. Otherwise the other node must be level with this one or still
    be preparing. It must also be a head, or have the lower rank and a source from which it could
    read as a head: its hub or a ready node. If this node has no hub, the rank does not matter.
    """
    if other.whole_only and other.held_bytes > view.held_bytes:
        return True
    if other.has_new_bytes and not view.ready:
        return True
    if is_behind(view.held_bytes, other.held_bytes, view.size_bytes):
        return other.has_new_bytes
    able = other.has_hub or bool(view.ready)
    goes_first = other.precedes or not view.has_hub
    return _keeps_up(other, view) and (other.head or (able and goes_first))


def _displaces(other: Neighbour, view: View) -> bool:
    """Return whether this node should stop being a head because of another node.

    This node yields to a head that has passed it over and keeps up. It also yields to a node that
    is clearly ahead, if that node is a head or has new bytes. Of two level heads, the one with the
    lower rank remains.
    """
    if other.head and view.node in other.passed and _keeps_up(other, view):
        return True
    if is_behind(view.held_bytes, other.held_bytes, view.size_bytes):
        return other.has_new_bytes or other.head
    return other.head and other.precedes and _keeps_up(other, view)


def _keeps_up(other: Neighbour, view: View) -> bool:
    """Return whether another node is not clearly behind this one, or cannot tell yet."""
    return other.preparing or not is_behind(other.held_bytes, view.held_bytes, view.size_bytes)


def _as_head(state: RouteState, view: View) -> RouteState:
    """Choose a head's sources: ready nodes if there are any, and otherwise the hub.

    Only a head chooses the hub as its source, so a line costs the hub one copy. Once a node is
    ready the hub sends no further copy, unless a trial shows the ready nodes to be a bottleneck.

    Before a node turns to the hub, it needs a recent lookup that shows no better source. A failing
    API server therefore does not send all nodes to the hub at once: they wait for `STALL_SECONDS`.

    Rules: NS-REQ-05, PS-CLI-01.
    """
    if ready := usable_ready(state, view):
        return with_sources(state, Sources(ready=ready[:READY_SOURCES]))
    if state.sources.hub or view.knows_ring() or _has_waited_enough(state, view):
        return _at_hub(state, view)
    return replace(with_sources(state, Sources()), needs_lookup=True)


def _end_wait(state: RouteState, view: View) -> RouteState:
    """Make a waiting node a head, and pass over the stuck nodes that would displace it at once."""
    stuck = (other.node for other in _others(state, view) if _displaces(other, view))
    passed = state.passed.plus(stuck, view.now, BOTTLENECK_COOLDOWN_SECONDS)
    return _as_head(replace(state, passed=passed), view)


def _at_hub(state: RouteState, view: View) -> RouteState:
    """Read from the hub. Without a hub, fall back to slow ready nodes, or give up."""
    if view.has_hub:
        return with_sources(state, Sources(hub=True))
    # A ready node that was passed over as slow is better than no source.
    if any(node in view.ready for node in state.passed):
        return _as_head(replace(state, passed=Cooldowns()), view)
    return replace(with_sources(state, Sources()), stranded=True)


def _others(state: RouteState, view: View) -> Iterator[Neighbour]:
    """Yield the nodes that might lead this one.

    A helper further down the line always has new bytes, but following it would close a cycle.
    """
    others = filter(None, (visible(state, view, node) for node in view.ring))
    return (other for other in others if other.precedes or other.head or not other.helps)
