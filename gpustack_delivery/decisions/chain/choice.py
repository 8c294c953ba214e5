"""Chooses where a node reads a tree from: another downloading node, ready nodes, or the origin.

Nodes that start together agree, because all of them sort the nodes in the same `order`. Each
follows the nearest node that precedes it, and the first finds none and becomes the root. Progress
usually matters more than that order, so a node that starts late joins the end of the chain.

Outdated information can produce two roots. That only costs extra bytes from the origin, until one
of the roots sees the other and steps down.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from gpustack_delivery.decisions.chain.shape import branch, position_in_chain
from gpustack_delivery.decisions.chain.slow_sources import BOTTLENECK_COOLDOWN_SECONDS, Cooldowns
from gpustack_delivery.decisions.chain.stall_budget import Cause, OriginFallback
from gpustack_delivery.decisions.chain.state import (
    PERIOD_SECONDS,
    READY_SOURCES,
    SLOW_HOP_SECONDS,
    STEPS,
    ChainFacts,
    ChainState,
    DownstreamPeer,
    Neighbour,
    Sources,
    as_slow,
    is_behind,
    nearest_ready,
    visible,
    with_sources,
)

STALL_SECONDS: Final = 300.0
"""How long a node waits without progress before it becomes a root, without an origin fallback.

That happens only to a node that cannot reach the API server or the origin. The time is multiplied
by the number of downloading nodes that precede it, if there are any.
"""


def first_downstream(
    known: DownstreamPeer | None, wanted: DownstreamPeer, size_bytes: int
) -> DownstreamPeer:
    """Return which of two nodes that read from this one may stay as its downstream peer.

    A second downstream peer would halve the uplink, so only the first stays, and the other node
    moves on (see `_choose_upstream`). The new node, `wanted`, replaces `known` if `known` is slow,
    is passed over by `wanted`, or is clearly behind it. It never does so if `known` passes it over.
    Between two slow nodes, being slow does not count. A slow node never replaces one that is not
    slow.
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


def begin(facts: ChainFacts) -> ChainState:
    """Return a download's initial state, which reads only from nodes that have the whole tree."""
    state = ChainState(facts.now)
    return with_sources(state, Sources(ready=nearest_ready(state, facts)[:READY_SOURCES]))


def choose(state: ChainState, facts: ChainFacts) -> ChainState:
    """Return the state with the sources that the node should read from now.

    During an origin fallback, a node is a root at the origin. Otherwise the first true case
    decides:

    1. There are enough ready nodes for several chains, and this node begins one. It is a root.
    2. The node is a root, and no other node displaces it. It remains a root.
    3. The node has made no progress for too long. It becomes a root (see `_end_wait`).
    4. It begins a branch. It follows a node near the root.
    5. No other node leads it. It becomes a root.
    6. The node that leads it cannot serve a partial download. It reads from ready nodes if there
       are any, and otherwise waits.
    7. It follows the node that leads it, or a node further down that node's chain.
    """
    if facts.held_bytes != state.held_bytes:
        state = replace(state, held_bytes=facts.held_bytes, moved_at=facts.now)
    state = replace(state, needs_lookup=False, stranded=False)
    if facts.fallback:
        return _in_fallback(state, facts, facts.fallback)
    state = replace(state, abandoned=())
    position, length = position_in_chain(state, facts)
    begins_chain = position == 0 and length <= len(facts.others)
    if begins_chain or _stays_root(state, facts):
        return _as_root(state, facts)
    if _has_waited_enough(state, facts):
        return _end_wait(state, facts)
    return _in_chain(branch(state, facts, position, length), facts)


def _in_chain(state: ChainState, facts: ChainFacts) -> ChainState:
    """Choose a downloading peer to read from, or else use finished peers or the origin."""
    leader = _leader(state, facts)
    if leader is None:
        return _as_root(state, facts)
    if leader.silent and leader.is_root:
        _search_in_advance(state, facts)
    if leader.whole_only:
        return with_sources(state, Sources(ready=nearest_ready(state, facts)[:READY_SOURCES]))
    if state.sources == Sources(leader.node, branch=True) and not leader.silent:
        return state
    return _choose_upstream(leader, state, facts)


def _search_in_advance(state: ChainState, facts: ChainFacts) -> None:
    """Send the requests of the search that follows if a silent root turns out to be dead.

    The chain stands still until that search ends, and each dead node in it takes a second to fall
    silent. Spending those seconds during the root's timeout spares every node's stall budget. The
    price is that a root which has only paused is not polled until the search ends.
    """
    for other in _leaders(state, facts, lost_source=True):
        if not other.silent:
            return


def _in_fallback(state: ChainState, facts: ChainFacts, fallback: OriginFallback) -> ChainState:
    """Switch to the origin after a stall, and avoid the previous peers for a while if at fault."""
    state = replace(state, abandoned=state.sources.nodes or state.abandoned)
    if fallback.faster and fallback.cause is Cause.SOURCE:
        passed = state.passed.plus(state.abandoned, facts.now, BOTTLENECK_COOLDOWN_SECONDS)
        state = replace(state, passed=passed, abandoned=())
    return with_sources(state, Sources(origin=True))


def _stays_root(state: ChainState, facts: ChainFacts) -> bool:
    if not state.is_root:
        return False
    rivals = (other for other in _others(state, facts) if _displaces(other, facts))
    # Present and former helpers may be ahead by what they have fetched from the origin.
    return all(_is_in_own_chain(other, state, facts) for other in rivals)


def _is_in_own_chain(other: Neighbour, state: ChainState, facts: ChainFacts) -> bool:
    """Return whether another node follows this one, directly or through others."""
    visited = {other.node}
    while other.source != facts.node:
        above = visible(state, facts, other.source)
        if above is None or above.node in visited:
            return False
        other = above
        visited.add(above.node)
    return True


def _has_waited_enough(state: ChainState, facts: ChainFacts) -> bool:
    """Return whether a stuck node may stop waiting for its peers; later nodes wait longer.

    The nodes of a stuck chain thus turn to the origin one after the other, and not all at once.
    Only the first two wait equally long.
    """
    return facts.now - state.moved_at >= STALL_SECONDS * max(1, facts.position)


def _leader(state: ChainState, facts: ChainFacts) -> Neighbour | None:
    """Return the downloading node that this one should follow or wait for, or None.

    The followed node remains the leader while it has new bytes, or while this node has made
    progress within the last period. Otherwise the first of the others that `_leads` is chosen.
    """
    source = visible(state, facts, state.sources.followed)
    # Nodes that change their sources at the same time can form a cycle. No bytes arrive then, so
    # after one period they fall back to the order of places, which breaks the cycle.
    if source and (source.has_new_bytes or facts.now - state.moved_at < PERIOD_SECONDS):
        return source
    if source and state.sources.branch and _leads(source, state, facts):
        return source
    lost_source = source is None and bool(state.sources.followed)
    return next(_leaders(state, facts, lost_source=lost_source), None)


def _leaders(state: ChainState, facts: ChainFacts, *, lost_source: bool) -> Iterator[Neighbour]:
    """Search the other nodes, and yield those that this one could follow or wait for."""
    for other in _others(state, facts):
        if not _leads(other, state, facts):
            continue
        # Following a node further down would close a cycle. A former helper there has new bytes,
        # and a node that joined late may precede this one in the order.
        may_be_below = not other.precedes or (lost_source and not other.has_new_bytes)
        if not (may_be_below and _is_in_own_chain(other, state, facts)):
            yield other


def _choose_upstream(source: Neighbour, state: ChainState, facts: ChainFacts) -> ChainState:
    """Follow `source`, or move down its chain if it already has another downstream peer.

    Slow nodes belong at the end, with the slowest last. Any node goes in front of a silent one,
    which may have died. That is no penalty, because the silent node may only lack CPU, and it has
    not failed until its request has timed out.
    """
    # A root that has been replaced as a bottleneck must not keep late nodes behind it.
    if state.is_root and facts.node in source.passed:
        state = as_slow(state, facts)
    for _ in range(STEPS):
        first = visible(state, facts, source.downstream)
        if first is None or _goes_before(first, state, facts):
            break
            # That peer has taken this node's place because it found this node to be a bottleneck.
        if facts.node in first.passed:
            state = as_slow(state, facts)
        source = _further_down(source, first, state, facts)
    visited = {source.node}
    while _goes_before(source, state, facts):
        above = visible(state, facts, source.source)
        if above is None or above.node in visited:
            break
        source = above
        visited.add(above.node)
    return with_sources(state, Sources(source.node))


def _goes_before(other: Neighbour, state: ChainState, facts: ChainFacts) -> bool:
    """Return whether this node belongs in front of another, which is unresponsive or slower."""
    if other.silent:
        return True
    if not other.slow:
        return False
    return not state.slow or is_behind(other.held_bytes, facts.held_bytes, facts.size_bytes)


def _further_down(
    source: Neighbour, first: Neighbour, state: ChainState, facts: ChainFacts
) -> Neighbour:
    """Return the node to follow, given that `source` has another downstream peer, `first`.

    A node that moves down step by step takes half of one uplink after the other. It therefore
    rather waits at the end, unless that would take longer than the chain's own delay explains. A
    slow node has no place before the end, so it then stays with `source` while `first` keeps up.
    """
    is_in_chain = source.last == (facts.last or facts.node)
    if is_in_chain:
        end = visible(state, facts, state.sources.followed)
    else:
        end = visible(state, facts, source.last)
    if end is None or end.node == source.node:
        return first
    if _goes_before(end, state, facts):
        return end  # from there, the node moves up to its place
    speed = facts.received_bytes / max(state.moved_at - facts.began_at, PERIOD_SECONDS)
    bytes_under_way = speed * len(facts.others) * SLOW_HOP_SECONDS
    if end.has_new_bytes or facts.held_bytes - end.held_bytes < bytes_under_way:
        return end
    first_lags = is_behind(first.held_bytes, source.held_bytes, facts.size_bytes)
    if state.slow and source.has_new_bytes and not first_lags:
        return source
    return first


def _leads(other: Neighbour, state: ChainState, facts: ChainFacts) -> bool:
    """Return whether this node should follow, or wait for, another downloading node."""
    if other.whole_only and other.held_bytes > facts.held_bytes:
        return True
    if _goes_by_order(state, facts) and not other.whole_only:
        if other.precedes:
            return True
        if not other.is_root:
            return False
    return _leads_by_progress(other, facts)


def _leads_by_progress(other: Neighbour, facts: ChainFacts) -> bool:
    """Return whether another node has downloaded enough for this one to follow it.

    A node that has new bytes leads if it is clearly ahead, or if no node is ready. Otherwise it
    must be level with this one or still be preparing. It must also be a root, or precede this node
    and have a source from which it could read as a root: its origin or a ready node. If this node
    has no origin, the order does not matter.
    """
    if other.has_new_bytes and not facts.ready:
        return True
    if is_behind(facts.held_bytes, other.held_bytes, facts.size_bytes):
        return other.has_new_bytes
    able = other.has_origin or bool(facts.ready)
    goes_first = other.precedes or not facts.has_origin
    return _keeps_up(other, facts) and (other.is_root or (able and goes_first))


def _goes_by_order(state: ChainState, facts: ChainFacts) -> bool:
    """Return whether this node must pick whom to follow by the chain's order, ignoring progress.

    That is so while it has no source, and some nodes are ready. While the nodes gather, each gets a
    different amount from ready nodes. A chain that was sorted by those amounts would go back and
    forth between zones, and could form a cycle, because nodes that are level go by the order.
    A node that resumes a download has a real lead, and must not wait behind new nodes.
    """
    is_resumed = is_behind(facts.received_bytes, facts.held_bytes, facts.size_bytes)
    return state.sources == Sources() and bool(facts.ready) and not is_resumed


def _displaces(other: Neighbour, facts: ChainFacts) -> bool:
    """Return whether this node should give up its place as the chain's root to `other`.

    This node yields to a root that has passed it over and keeps up. It also yields to a node that
    is clearly ahead, if that node is a root or has new bytes. Of two level roots, the one with the
    lower rank remains.
    """
    if other.is_root and facts.node in other.passed and _keeps_up(other, facts):
        return True
    if is_behind(facts.held_bytes, other.held_bytes, facts.size_bytes):
        return other.has_new_bytes or other.is_root
    return other.is_root and other.has_lower_rank and _keeps_up(other, facts)


def _keeps_up(other: Neighbour, facts: ChainFacts) -> bool:
    """Return whether another node is not clearly behind this one, or has yet to count its bytes."""
    return other.preparing or not is_behind(other.held_bytes, facts.held_bytes, facts.size_bytes)


def _as_root(state: ChainState, facts: ChainFacts) -> ChainState:
    """Choose a root's sources: ready nodes if there are any, and otherwise the origin.

    Only a root chooses the origin as its source, so a chain costs the origin one copy. Once a node
    is ready the origin sends no further copy, unless a speed probe shows the ready nodes to be a
    bottleneck.

    Before a node turns to the origin, it needs a recent lookup that shows no better source. A
    failing API server therefore does not send all nodes to the origin at once: they wait for
    `STALL_SECONDS`.

    Rules: NS-REQ-05, PS-CLI-01.
    """
    ready = nearest_ready(state, facts)
    if ready:
        return with_sources(state, Sources(ready=ready[:READY_SOURCES]))
    if state.sources.origin or facts.knows_chain() or _has_waited_enough(state, facts):
        return _at_origin(state, facts)
    return replace(with_sources(state, Sources()), needs_lookup=True)


def _end_wait(state: ChainState, facts: ChainFacts) -> ChainState:
    """Stop waiting for stuck peers, and read from finished peers or the origin instead.

    The peers that this node would at once follow again are skipped for a while.
    """
    stuck = (other.node for other in _others(state, facts) if _displaces(other, facts))
    passed = state.passed.plus(stuck, facts.now, BOTTLENECK_COOLDOWN_SECONDS)
    return _as_root(replace(state, passed=passed), facts)


def _at_origin(state: ChainState, facts: ChainFacts) -> ChainState:
    """Read from the origin. Without an origin, fall back to slow ready nodes, or give up."""
    if facts.has_origin:
        return with_sources(state, Sources(origin=True))
    # A ready node that was passed over as slow is better than no source.
    if any(node in facts.ready for node in state.passed):
        return _as_root(replace(state, passed=Cooldowns()), facts)
    return replace(with_sources(state, Sources()), stranded=True)


def _others(state: ChainState, facts: ChainFacts) -> Iterator[Neighbour]:
    """Yield the reports of the downloading nodes that this one might read from.

    A later node that fetches some files from the origin for the first node is left out. It always
    has new bytes, but reading from it would close a cycle.
    """
    for node in facts.others:
        other = visible(state, facts, node)
        if other and (other.precedes or other.is_root or not other.helps):
            yield other
