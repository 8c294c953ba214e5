"""Lets the nodes of a chain share the download from the origin.

Origins limit each connection or each client, so four nodes get four times as much as one.
The files are therefore split into `SHARES`. The root gives a share each to up to three *helpers*,
which download it with their own credentials. The root reads those files from the helpers, and the
chain carries them on as usual. The origin still sends each byte once.

Only the root decides, and it remains responsible for every file. It takes a share back from a
helper that is slower than itself, so no node has to wait for a late, slow or dead one. A
helper stays close to what the root has read, so little is lost if either of them fails.

The root's reads take a part of each helper's uplink. If the origin alone fills a node's link, that
gains nothing, and the nodes behind a helper cannot keep up. So when the end of the chain is far
behind, the root pauses sharing once to measure itself, and goes on alone if it is about as fast.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from gpustack_delivery.decisions.chain.slow_sources import FAILED_COOLDOWN_SECONDS
from gpustack_delivery.decisions.chain.speed_probes import CLEARLY_FASTER, LONG_SECONDS
from gpustack_delivery.decisions.chain.state import (
    LEVEL_PART,
    PERIOD_SECONDS,
    SLOW_HOP_SECONDS,
    ChainFacts,
    ChainState,
    Neighbour,
    Sharing,
    visible,
)

SHARES: Final = 4
LEASE_SECONDS: Final = 3.0
"""How long a helper goes on after the root has last asked it to."""
SMALLEST_SHARE_BYTES: Final = 16 << 20
_SLOWEST_HELPER: Final = 0.6  # of the root's own speed
_ARREARS_SECONDS: Final = 5.0  # of that speed; bytes arrive in bursts, and a helper starts later
_WORTHWHILE_SECONDS: Final = 10.0  # handing over a begun share repeats about a second of it
_LONGEST_LEAD_BYTES: Final = 1 << 30  # more than a large node gets between two polls of the root
_MOST_DISMISSED: Final = 2  # after that, the limit is probably the root's own link


@dataclass(frozen=True, slots=True)
class Lease:
    """A peer's request that this node fetch one share (group of files) from the origin for it.

    `missing_bytes` is how much of that share the requesting peer still lacks.
    """

    share: int
    missing_bytes: int


def may_fetch(lease: Lease, missing: Sequence[int], size_bytes: int, burst_bytes: int = 0) -> bool:
    """Return whether this node may fetch more of the files that a peer has delegated to it.

    It may not while it is too far ahead of what that peer has read. `missing` is how many bytes of
    each share (group of files) this node lacks. `burst_bytes` is the most that it has read ahead.
    So much can become readable at once, and a pause for that would leave its streams idle.
    """
    level_bytes = max(size_bytes * LEVEL_PART, SMALLEST_SHARE_BYTES)
    longest_lead = min(level_bytes + burst_bytes, _LONGEST_LEAD_BYTES)
    if lease.share not in range(SHARES):
        return False
    return lease.missing_bytes - missing[lease.share] < longest_lead


def split(sizes: Sequence[int]) -> list[int]:
    """Divide files into shares of similar size, and return the number of each file's share.

    Every release must compute the same result.
    """
    shares = [0] * len(sizes)
    totals = [0] * SHARES
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        shares[index] = totals.index(min(totals))
        totals[shares[index]] += sizes[index]
    return shares


def share_out(state: ChainState, facts: ChainFacts) -> ChainState:
    """Decide which peers (helpers) fetch which shares of the files from the origin for this node.

    Call this after `choice.choose`.
    """
    # Helpers would fetch from the origin what this node takes from other trees. And if the
    # others cannot look this node up, they have a root of their own.
    if not state.sources.origin or facts.fallback or facts.other_tree_nodes or facts.unlisted:
        return replace(state, sharing=Sharing(dismissed=state.sharing.dismissed))
    missing = facts.missing
    sharing = _count_arrears(state.sharing, facts.now, missing)
    busy = {share: node for share, node in sharing.helpers.items() if missing[share]}
    failed = [node for node in busy.values() if _has_failed(visible(state, facts, node), sharing)]
    helpers = {share: node for share, node in busy.items() if node not in failed}
    dismissed = sharing.dismissed.plus(failed, facts.now, FAILED_COOLDOWN_SECONDS)
    sharing = _pause_once(state, facts, replace(sharing, helpers=helpers, dismissed=dismissed))
    # `zip` stops before it looks at any node if there is no share to give away.
    appointed = zip(
        _spare_shares(state, facts, sharing), _candidates(state, facts, sharing), strict=False
    )
    return replace(state, sharing=replace(sharing, helpers={**sharing.helpers, **dict(appointed)}))


def _has_failed(helper: Neighbour | None, sharing: Sharing) -> bool:
    """Return whether a peer that fetches files from the origin for this node is gone or too slow.

    What it has read ahead counts in its favour. On slow connections those bytes become readable in
    bursts many seconds apart, and the origin would have to send them again.
    """
    if helper is None or not helper.can_help:
        return True
    arrears = sharing.arrears[helper.node] - helper.read_ahead_bytes
    return arrears > sharing.own_speed * _ARREARS_SECONDS


def _pause_once(state: ChainState, facts: ChainFacts, sharing: Sharing) -> Sharing:
    """Stop delegating files to peers if the last node in the download chain lags far behind.

    This happens once, in a long download, so that this node can measure its speed without help.
    """
    seconds = facts.now - state.sharing.reviewed_at
    if sharing.shared_speed or not sharing.helpers or seconds < PERIOD_SECONDS / 2:
        return sharing
    # A late helper spends its first period catching up, in which sharing seems to gain nothing.
    helpers_are_new = not state.sharing.arrears
    if helpers_are_new:
        return sharing
    # The average would be too low after a slow start, and the last period after a hiccup.
    average = facts.received_bytes / max(facts.now - facts.began_at, PERIOD_SECONDS)
    speed = max(average, (sum(state.sharing.missing) - sum(sharing.missing)) / seconds)
    if not 0 < speed * LONG_SECONDS <= sum(sharing.missing):
        return sharing
    if facts.last is None or facts.last == facts.node:
        return sharing
    # A node that the root passes over counts too, since a helper may be what slows it down.
    last = facts.see(facts.last)
    chain_seconds = len(facts.others) * SLOW_HOP_SECONDS + _ARREARS_SECONDS
    if last is None or facts.held_bytes - last.held_bytes <= speed * chain_seconds:
        return sharing
    return Sharing(
        dismissed=sharing.dismissed,
        shared_speed=speed,
        reviewed_at=facts.now,
        missing=sharing.missing,
    )


def _is_paused(sharing: Sharing) -> bool:
    """Return whether this node has stopped delegating files and is not clearly slower alone."""
    if not sharing.shared_speed:
        return False
    return not 0 < sharing.own_speed < sharing.shared_speed / CLEARLY_FASTER


def _count_arrears(sharing: Sharing, now: float, missing: Sequence[int]) -> Sharing:
    """Update this node's speed from the origin, and how many bytes each helping peer is behind."""
    before = sharing.missing
    seconds = now - sharing.reviewed_at
    sharing = replace(sharing, reviewed_at=now, missing=missing)
    if not before:
        return sharing
    gains = [max(then - left, 0) for then, left in zip(before, missing, strict=True)]
    expected = sharing.own_speed * seconds  # what an idle root could have got
    own = [share for share in range(SHARES) if before[share] and share not in sharing.helpers]
    if own:
        own_bytes = sum(gains[share] for share in own)
        expected = own_bytes
        sharing = replace(
            sharing,
            own_bytes=sharing.own_bytes + own_bytes,
            own_seconds=sharing.own_seconds + seconds,
        )
    arrears = {
        node: max(sharing.arrears.get(node, 0) + expected * _SLOWEST_HELPER - gains[share], 0)
        for share, node in sharing.helpers.items()
    }
    return replace(sharing, arrears=arrears)


def _spare_shares(state: ChainState, facts: ChainFacts, sharing: Sharing) -> list[int]:
    """Return the shares (groups of files) worth delegating to peers; never the largest one.

    Where all nodes share one link to the origin, helpers gain nothing, and their unfinished
    requests delay the chain. That shows only in a small tree, so the root measures its own speed
    before it gives a small share away.
    """
    if facts.better_alone or len(sharing.dismissed.until) >= _MOST_DISMISSED or _is_paused(sharing):
        return []
    missing = facts.missing
    own = sorted(set(range(SHARES)) - sharing.helpers.keys(), key=lambda share: -missing[share])
    least_bytes: float = _LONGEST_LEAD_BYTES
    measured_seconds = sharing.own_seconds
    if any(state.passed):
        # The helpers of a root that was passed over use that link until their leases end.
        measured_seconds -= LEASE_SECONDS
    if measured_seconds > LEASE_SECONDS:
        # What the root has read ahead is part of its speed, and would be sent again to a helper.
        speed = sharing.own_speed + facts.read_ahead_bytes / sharing.own_seconds
        least_bytes = max(SMALLEST_SHARE_BYTES, speed * _WORTHWHILE_SECONDS)
    return [share for share in own[1:] if missing[share] >= least_bytes]


def _candidates(state: ChainState, facts: ChainFacts, sharing: Sharing) -> Iterator[str]:
    """Yield the idle peers that keep up with this node and could fetch from the origin for it.

    A root's search begins at the end of the chain, where the uplinks have room for a second reader.
    Another root's helpers are not idle, unless this node has passed that root over. It then takes
    them over, together with what they have fetched.
    """
    least_bytes = facts.size_bytes - sum(state.sharing.missing or sharing.missing)
    for node in facts.others:
        if sharing.dismissed.has(node, facts.now) or node in sharing.helpers.values():
            continue
        other = visible(state, facts, node)
        if other is None or other.silent:
            continue
        idle = not other.helps or node in state.sharing.helpers.values() or any(state.passed)
        if idle and other.can_help and other.held_bytes >= least_bytes:
            yield node
