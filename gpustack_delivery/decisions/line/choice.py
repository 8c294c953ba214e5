"""Chooses where a node reads a tree from: another downloading node, ready nodes, or the hub.

Nodes that start together agree, because all of them sort the nodes in the same `order`. Each
follows the nearest node that precedes it, and the first finds none and becomes the head. Progress
usually counts for more than that order, so a node that starts late joins the end of the line.

Outdated information can produce two heads. That only costs extra bytes from the hub, until one of
the heads sees the other and steps down.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from gpustack_delivery.decisions.line.patience import Cause, Detour
from gpustack_delivery.decisions.line.shape import branch, position_in_line
from gpustack_delivery.decisions.line.slow_sources import BOTTLENECK_COOLDOWN_SECONDS, Cooldowns
from gpustack_delivery.decisions.line.state import (
    PERIOD_SECONDS,
    READY_SOURCES,
    SLOW_HOP_SECONDS,
    STEPS,
    Follower,
    LineState,
    Neighbour,
    Sources,
    View,
    as_slow,
    is_behind,
    nearest_ready,
    visible,
    with_sources,
)

STALL_SECONDS: Final = 300.0
"""How long a node waits without progress before it becomes a head, if no detour ends the wait.

That happens only to a node that cannot reach the API server or the hub. The time is multiplied by
the number of downloading nodes that precede it, if there are any.
"""


def first_follower(known: Follower | None, wanted: Follower, size_bytes: int) -> Follower:
    """Return which of two nodes that read from this one may stay as its direct follower.

    A second follower would halve the uplink, so only the first follower stays, and the other node
    moves on (see `_choose_upstream`). The new node, `wanted`, replaces the `known` follower if
    `known` is slow, is passed over by `wanted`, or is clearly behind it. It never does so if
    `known` passes it over. Between two slow nodes, being slow does not count. A slow node never
    replaces one that is not slow.
    """
    if known is None or known.node == wanted.node:
        return wanted
    if wanted.node in known.passed:
        return known
    if known.slow != wanted.slow:
        return wanted if known.slow else known
    if known.node in wanted.passed or is_behind(known.held_bytes, wanted.held_bytes, size_bytes):
        return wanted
    return known


def begin(view: View) -> LineState:
    """Return a download's initial state, which reads only from nodes that have the whole tree."""
    state = LineState(view.now)
    return with_sources(state, Sources(ready=nearest_ready(state, view)[:READY_SOURCES]))


def choose(state: LineState, view: View) -> LineState:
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
    position, length = position_in_line(state, view)
    begins_line = position == 0 and length <= len(view.others)
    if begins_line or _stays_head(state, view):
        return _as_head(state, view)
    if _has_waited_enough(state, view):
        return _end_wait(state, view)
    return _in_line(branch(state, view, position, length), view)


def _in_line(state: LineState, view: View) -> LineState:
    """Choose a downloading peer to read from, or else use finished peers or the hub."""
    leader = _leader(state, view)
    if leader is None:
        return _as_head(state, view)
    if leader.whole_only:
        return with_sources(state, Sources(ready=nearest_ready(state, view)[:READY_SOURCES]))
    if state.sources == Sources(leader.node, branch=True) and not leader.silent:
        return state
    return _choose_upstream(leader, state, view)


def _on_detour(state: LineState, view: View, detour: Detour) -> LineState:
    """Switch to the hub after a stall, and avoid the previous peers for a while if at fault."""
    state = replace(state, abandoned=state.sources.nodes or state.abandoned)
    if detour.faster and detour.cause is Cause.SOURCE:
        passed = state.passed.plus(state.abandoned, view.now, BOTTLENECK_COOLDOWN_SECONDS)
        state = replace(state, passed=passed, abandoned=())
    return with_sources(state, Sources(hub=True))


def _stays_head(state: LineState, view: View) -> bool:
    if not state.head:
        return False
    rivals = (other for other in _others(state, view) if _displaces(other, view))
    # Present and former helpers may be ahead by what they have fetched from the hub.
    return all(_is_in_own_line(other, state, view) for other in rivals)


def _is_in_own_line(other: Neighbour, state: LineState, view: View) -> bool:
    """Return whether another node follows this one, directly or through others."""
    visited = {other.node}
    while other.source != view.node:
        above = visible(state, view, other.source)
        if above is None or above.node in visited:
            return False
        other = above
        visited.add(above.node)
    return True


def _has_waited_enough(state: LineState, view: View) -> bool:
    """Return whether a stuck node may stop waiting for its peers; later nodes wait longer.

    The nodes of a stuck line thus turn to the hub one after the other, and not all at once. Only
    the first two wait equally long.
    """
    return view.now - state.moved_at >= STALL_SECONDS * max(1, view.position)


def _leader(state: LineState, view: View) -> Neighbour | None:
    """Return the downloading node that this one should follow or wait for, or None.

    The followed node remains the leader while it has new bytes, or while this node has made
    progress within the last period. Otherwise the first of the others that `_leads` is chosen.
    """
    source = visible(state, view, state.sources.followed)
    # Nodes that change their sources at the same time can form a cycle. No bytes arrive then, so
    # after one period they fall back to the order of places, which breaks the cycle.
    if source and (source.has_new_bytes or view.now - state.moved_at < PERIOD_SECONDS):
        return source
    if source and state.sources.branch and _leads(source, state, view):
        return source
    lost_source = source is None and bool(state.sources.followed)
    for other in _others(state, view):
        if not _leads(other, state, view):
            continue
        # Following a node further down would close a cycle. A former helper there has new bytes,
        # and a node that joined late may precede this one in the order.
        may_be_below = not other.precedes or (lost_source and not other.has_new_bytes)
        if not (may_be_below and _is_in_own_line(other, state, view)):
            return other
    return None


def _choose_upstream(source: Neighbour, state: LineState, view: View) -> LineState:
    """Follow `source`, or move down its line if it already has another follower.

    Slow nodes belong at the end, with the slowest last. Any node goes in front of a silent one,
    which may have died. That is no penalty, because the silent node may only lack CPU, and it has
    not failed until its request has timed out.
    """
    # A head that has been replaced as a bottleneck must not keep late nodes behind it.
    if state.head and view.node in source.passed:
        state = as_slow(state, view)
    for _ in range(STEPS):
        first = visible(state, view, source.follower)
        if first is None or _goes_before(first, state, view):
            break
        # That follower has taken this node's place because it found this node to be a bottleneck.
        if view.node in first.passed:
            state = as_slow(state, view)
        source = _further_down(source, first, state, view)
    visited = {source.node}
    while _goes_before(source, state, view):
        above = visible(state, view, source.source)
        if above is None or above.node in visited:
            break
        source = above
        visited.add(above.node)
    return with_sources(state, Sources(source.node))


def _goes_before(other: Neighbour, state: LineState, view: View) -> bool:
    """Return whether this node belongs in front of another, which is unresponsive or slower."""
    if other.silent:
        return True
    if not other.slow:
        return False
    return not state.slow or is_behind(other.held_bytes, view.held_bytes, view.size_bytes)


def _further_down(source: Neighbour, first: Neighbour, state: LineState, view: View) -> Neighbour:
    """Return the node to follow, given that `source` has another follower, `first`.

    A node that moves down step by step takes half of one uplink after the other. It therefore
    rather waits at the end, unless that would take longer than the line's own delay explains. A
    slow node has no place before the end, so it then stays with `source` while `first` keeps up.
    """
    is_in_line = source.last == (view.last or view.node)
    if is_in_line:
        end = visible(state, view, state.sources.followed)
    else:
        end = visible(state, view, source.last)
    if end is None or end.node == source.node:
        return first
    if _goes_before(end, state, view):
        return end  # from there, the node moves up to its place
    speed = view.received_bytes / max(state.moved_at - view.began_at, PERIOD_SECONDS)
    bytes_under_way = speed * len(view.others) * SLOW_HOP_SECONDS
    if end.has_new_bytes or view.held_bytes - end.held_bytes < bytes_under_way:
        return end
    first_lags = is_behind(first.held_bytes, source.held_bytes, view.size_bytes)
    if state.slow and source.has_new_bytes and not first_lags:
        return source
    return first


def _leads(other: Neighbour, state: LineState, view: View) -> bool:
    """Return whether this node should follow, or wait for, another downloading node."""
    if other.whole_only and other.held_bytes > view.held_bytes:
        return True
    if _goes_by_order(state, view) and not other.whole_only:
        if other.precedes:
            return True
        if not other.head:
            return False
    return _leads_by_progress(other, view)


def _leads_by_progress(other: Neighbour, view: View) -> bool:
    """Return whether another node has downloaded enough for this one to follow it.

    A node that has new bytes leads if it is clearly ahead, or if no node is ready. Otherwise it
    must be level with this one or still be preparing. It must also be a head, or precede this node
    and have a source from which it could read as a head: its hub or a ready node. If this node has
    no hub, the order does not matter.
    """
    if other.has_new_bytes and not view.ready:
        return True
    if is_behind(view.held_bytes, other.held_bytes, view.size_bytes):
        return other.has_new_bytes
    able = other.has_hub or bool(view.ready)
    goes_first = other.precedes or not view.has_hub
    return _keeps_up(other, view) and (other.head or (able and goes_first))


def _goes_by_order(state: LineState, view: View) -> bool:
    """Return whether this node must pick whom to follow by the line's order, ignoring progress.

    That is so while it has no source, some nodes are ready, and the line spans zones. While the
    nodes gather, each gets a different amount from ready nodes. A line that was sorted by those
    amounts would go back and forth between the zones.
    """
    if state.sources != Sources() or not view.ready:
        return False
    return len(view.in_zone(view.others)) < len(view.others)


def _displaces(other: Neighbour, view: View) -> bool:
    """Return whether this node should give up its place as head (first in a chain) to `other`.

    This node yields to a head that has passed it over and keeps up. It also yields to a node that
    is clearly ahead, if that node is a head or has new bytes. Of two level heads, the one with the
    lower rank remains.
    """
    if other.head and view.node in other.passed and _keeps_up(other, view):
        return True
    if is_behind(view.held_bytes, other.held_bytes, view.size_bytes):
        return other.has_new_bytes or other.head
    return other.head and other.has_lower_rank and _keeps_up(other, view)


def _keeps_up(other: Neighbour, view: View) -> bool:
    """Return whether another node is not clearly behind this one, or has yet to count its bytes."""
    return other.preparing or not is_behind(other.held_bytes, view.held_bytes, view.size_bytes)


def _as_head(state: LineState, view: View) -> LineState:
    """Choose a head's sources: ready nodes if there are any, and otherwise the hub.

    Only a head chooses the hub as its source, so a line costs the hub one copy. Once a node is
    ready the hub sends no further copy, unless a trial shows the ready nodes to be a bottleneck.

    Before a node turns to the hub, it needs a recent lookup that shows no better source. A failing
    API server therefore does not send all nodes to the hub at once: they wait for `STALL_SECONDS`.

    Rules: NS-REQ-05, PS-CLI-01.
    """
    ready = nearest_ready(state, view)
    if ready:
        return with_sources(state, Sources(ready=ready[:READY_SOURCES]))
    if state.sources.hub or view.knows_line() or _has_waited_enough(state, view):
        return _at_hub(state, view)
    return replace(with_sources(state, Sources()), needs_lookup=True)


def _end_wait(state: LineState, view: View) -> LineState:
    """Stop waiting for stuck peers, and read from finished peers or the hub instead.

    The peers that this node would at once follow again are skipped for a while.
    """
    stuck = (other.node for other in _others(state, view) if _displaces(other, view))
    passed = state.passed.plus(stuck, view.now, BOTTLENECK_COOLDOWN_SECONDS)
    return _as_head(replace(state, passed=passed), view)


def _at_hub(state: LineState, view: View) -> LineState:
    """Read from the hub. Without a hub, fall back to slow ready nodes, or give up."""
    if view.has_hub:
        return with_sources(state, Sources(hub=True))
    # A ready node that was passed over as slow is better than no source.
    if any(node in view.ready for node in state.passed):
        return _as_head(replace(state, passed=Cooldowns()), view)
    return replace(with_sources(state, Sources()), stranded=True)


def _others(state: LineState, view: View) -> Iterator[Neighbour]:
    """Yield the reports of the downloading nodes that this one might read from.

    A later node that fetches some files from the hub for the first node is left out. It always has
    new bytes, but reading from it would close a cycle.
    """
    for node in view.others:
        other = visible(state, view, node)
        if other and (other.precedes or other.head or not other.helps):
            yield other
