"""Limits the time that a download loses to broken peers.

**A node counts the seconds in which its peers do not deliver. When that allowance is used up, it
reads from the hub, whatever the rules of `choice` are waiting for.** The count looks only at the
bytes that arrive, so it does not matter how the peers fail, or how many of them do.

A *stall* is a time in which peers do not deliver, and `_cause` says when that is so. A long line is
no stall, and neither is a slow hub unless it crawls: a node that has everything its source offers
relies on that source, which reports whether the line above it is stalled. All nodes behind a broken
link therefore count at the same time. The node next to that link acts first, which usually ends the
stall for the others.

A node leaves its peers only once it has *confirmed* that the API server and the hub respond, and a
stall stops counting while they do not. An outage of either stalls every node, and is no reason for
all of them to download their own copies.

The time at the hub is a *detour*. It measures the hub, and ends early if the peers were about as
fast. Otherwise the node returns to the rules of `choice` after a while. Each return to peers that
are still broken costs a few more seconds, and makes the next detour ten times as long.

The functions change nothing and do no I/O. `peers.watchdog` calls `observe` once a second.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from itertools import pairwise
from math import inf
from typing import Final

from gpustack_delivery.decisions.line.slow_sources import CRAWL_BYTES_PER_SECOND, FASTER, is_slow

TICK_SECONDS: Final = 1.0
WINDOW_SECONDS: Final = 3.0
"""Speeds are measured over this time, so a shorter pause is no stall."""
ALLOWANCE_SECONDS: Final = 15.0
"""How long all stalls of a download may last together before its first detour.

The rest of the 30 seconds that the manual promises is left for two returns to broken peers.
"""
SOURCE_SECONDS: Final = 10.0
"""How long one stall may last if the node's own source is its cause."""
DETOUR_SECONDS: Final = 30.0
"""The length of the first detour."""
_RETURN_SECONDS: Final = 2.5  # less than any return to broken peers costs
_DEFER_SECONDS: Final = 7.0
_PROMPT_SECONDS: Final = 2.0  # a confirmation that takes longer shows an outage
_FINISH_SECONDS: Final = 24.0  # a download that will end having lost less needs no detour
_THROTTLED_PART: Final = 1 / 12  # a source that passes on less of what it receives is crawling
_CROWDED_PART: Final = 0.7  # more than the half that each of two readers gets
_SECONDS_PER_MEASURING_NODE: Final = 150.0
_REMEASURE_SECONDS: Final = 600.0


class Cause(Enum):
    """Why a download is stalled, in the words of the log."""

    NO_SOURCE = "no peer responds"
    SOURCE = "the peer that this node reads from sends too little"
    UPSTREAM = "a node further up the line gets too little from its peer"
    CROWDED = "peers have failed, and the remaining ones may be slower than the hub"
    SLOW_LINE = "the whole line is very slow"


@dataclass(frozen=True, slots=True)
class Observation:
    """The state of a download at one moment.

    Args:
        began_at: when the download began.
        received_bytes: how many bytes have arrived. Those that the hub has sent for a share or a
            trial are left out, because they would hide a broken peer.
        missing_bytes: how many bytes the node still lacks.
        backlog_bytes: how many of those its peers offer it.
        at_hub: whether the node reads from the hub, and so does not depend on peers.
        has_source: whether it reads from a peer that has responded recently.
        source_stalled: what the followed node reports; see `report`.
        peer_failed: whether a peer has failed, and has not responded since.
        held_up: whether the download waits for this node's own disk, streams or bandwidth limit.
        position: how many downloading nodes precede this one.
        confirmed_at: when the latest successful check of the API server and the hub began.
    """

    now: float
    began_at: float
    received_bytes: int
    missing_bytes: int
    backlog_bytes: int = 0
    at_hub: bool = False
    has_source: bool = False
    source_stalled: bool | None = None
    peer_failed: bool = False
    held_up: bool = False
    position: int = 0
    confirmed_at: float = -inf

    @property
    def unoffered_bytes(self) -> int:
        """Return how many bytes the node will lack once it has all that its peers offer now."""
        return self.missing_bytes - self.backlog_bytes


@dataclass(frozen=True, slots=True)
class Stall:
    """A time in which peers do not deliver.

    Args:
        seconds: how much of it counts against the allowance so far.
        source_seconds: for how long its cause has been `Cause.SOURCE`.
    """

    cause: Cause
    noticed_at: float
    seconds: float = 0
    source_seconds: float = 0


@dataclass(frozen=True, slots=True)
class Detour:
    """A time in which the node reads only from the hub.

    Args:
        peer_speed: what the peers sent before it, in bytes per second.
        first: the first observation after bytes had arrived from the hub.
        faster: whether the hub has proved to be clearly faster than the peers.
    """

    cause: Cause
    began_at: float
    until: float
    peer_speed: float
    first: Observation | None = None
    faster: bool = False


@dataclass(frozen=True, slots=True)
class Patience:
    """The time that a download has lost to its peers, and its current stall or detour.

    Args:
        window: the observations of the last `WINDOW_SECONDS`, oldest first.
        lost_seconds: the cost of the stalls that have ended.
        hub_speed: what the latest detour has measured, in bytes per second, or 0.
        hub_slow_until: until when a hub that was as slow as the peers is assumed to remain so.
        source_speed: the highest speed at which the peers' offer has grown, or 0.
        relies_on_source: whether the node reads from a peer, and has no stall of its own.
    """

    window: tuple[Observation, ...] = ()
    lost_seconds: float = 0
    hub_speed: float = 0
    source_speed: float = 0
    relies_on_source: bool = False
    stall: Stall | None = None
    detour: Detour | None = None
    hub_slow_until: float = inf


def observe(patience: Patience, seen: Observation) -> Patience:
    """Add an observation: count the time lost to peers, and begin or end a detour if it is due."""
    if patience.detour:
        return _measure_hub(patience, patience.detour, seen)
    if seen.at_hub:
        return replace(_end_stall(patience), window=(seen,), relies_on_source=False)
    if seen.held_up:
        return replace(patience, window=_paused(patience.window, seen.now), relies_on_source=False)
    window = (*patience.window, seen)
    while len(window) > 2 and seen.now - window[1].now >= WINDOW_SECONDS:
        window = window[1:]
    patience = replace(patience, window=window)
    if seen.now - window[0].now < WINDOW_SECONDS:
        return replace(patience, relies_on_source=seen.has_source)
    patience = replace(patience, source_speed=max(patience.source_speed, _source_speed(patience)))
    return _update_stall(_forget_slow_hub(patience))


def _update_stall(patience: Patience) -> Patience:
    """Begin, extend or end a stall according to the last `WINDOW_SECONDS`."""
    seen = patience.window[-1]
    cause = _cause(patience)
    patience = replace(patience, relies_on_source=cause not in {Cause.NO_SOURCE, Cause.SOURCE})
    stall = patience.stall
    if stall and not _goes_on(stall, cause):
        patience = _end_stall(patience)
        # News of a repair further up arrives before its bytes. The line gets a new window to show
        # them, or the next stall would begin with seconds that this one has counted already.
        if stall.cause is Cause.UPSTREAM and patience.lost_seconds < ALLOWANCE_SECONDS:
            return replace(patience, window=(seen,))
    elif stall and _is_slow_line(stall) and cause is not Cause.SLOW_LINE:
        # The slow hub may have failed since, so the new fault needs its own confirmation.
        patience = replace(patience, stall=replace(stall, noticed_at=seen.now))
    is_paused = _speed(patience.window[0], seen) == 0
    if cause is None or (cause is Cause.SLOW_LINE and is_paused):
        return patience
    return _count_stall(patience, cause)


def _goes_on(stall: Stall, cause: Cause | None) -> bool:
    """Return whether a download's stall continues, given the `cause` that is observed now."""
    if cause is Cause.SLOW_LINE:
        return _is_slow_line(stall)
    return cause is not None


def report(patience: Patience, *, source_stalled: bool | None) -> bool | None:
    """Return whether the line is stalled at or above this node, as its followers are told.

    None means that the node makes no claim, so its follower judges it by the bytes that it sends.
    That is so for a node at the hub, and for any plugin up to version 0.3.0.
    """
    if patience.relies_on_source:
        return bool(source_stalled)
    if patience.stall:
        return True
    return None


def confirms(patience: Patience, began_at: float, now: float) -> bool:
    """Return whether a successful check of the API server and the hub puts the blame on peers.

    It does not if it took so long that the hub itself explains a stall that has since ended.
    """
    lasts = patience.stall is not None and patience.stall.noticed_at <= began_at
    return lasts or now - began_at < WINDOW_SECONDS


def _forget_slow_hub(patience: Patience) -> Patience:
    """Forget an old measurement of a slow hub, so that very slow peers can cause a detour again.

    If the whole line crawls, the hub may have recovered for all but the head. It is enough that
    the first nodes find that out, and only a long download is worth the traffic.
    """
    first = patience.window[0]
    seen = patience.window[-1]
    lags = seen.missing_bytes > first.unoffered_bytes or seen.source_stalled
    speed = _speed(first, seen)
    checks_head = seen.position <= 1 and seen.missing_bytes > speed * _REMEASURE_SECONDS
    if (
        (lags or checks_head)
        and speed < CRAWL_BYTES_PER_SECOND
        and seen.now >= patience.hub_slow_until
    ):
        return replace(patience, hub_speed=0, hub_slow_until=inf)
    return patience


def _cause(patience: Patience) -> Cause | None:
    """Return why the download was stalled in the last `WINDOW_SECONDS`, or None if it was not."""
    first = patience.window[0]
    seen = patience.window[-1]
    speed = _speed(first, seen)
    # A node that has moved down the line cannot expect what its previous source offered.
    keeps_up = seen.missing_bytes <= max(first.unoffered_bytes, seen.unoffered_bytes)
    if keeps_up and seen.source_stalled:
        return Cause.UPSTREAM
    if speed >= _least_speed(patience):
        return Cause.CROWDED if _is_crowded(patience) else None
    if not seen.has_source:
        return Cause.NO_SOURCE
    if not (keeps_up or _is_a_dip(patience, speed)):
        return Cause.SOURCE
    if speed == 0 and seen.source_stalled is None:
        return Cause.SOURCE
    return _slow_line_cause(patience, speed)


def _is_a_dip(patience: Patience, speed: float) -> bool:
    """Return whether a downloading source has slowed too little, and too briefly, to be blamed.

    On a slow network, a short pause or a second reader would otherwise look like a fault. The
    source must still send over a third of what it receives, and of the crawling speed. A dip that
    lasts lets the backlog grow, which ends the excuse.
    """
    if patience.window[-1].backlog_bytes > speed * SOURCE_SECONDS:
        return False
    usual_speed = max(patience.source_speed, CRAWL_BYTES_PER_SECOND)
    return patience.source_speed > 0 and not is_slow(speed, usual_speed)


def _slow_line_cause(patience: Patience, speed: float) -> Cause | None:
    """Return `SLOW_LINE` if a slow node whose source is not to blame should try the hub.

    Either the hub is slow, or the nodes ahead all have bad links to it. Only trying the hub can
    tell. So few nodes try that it costs the hub about 3 % of a copy if it stays slow for everyone.

    The flow pauses while the nodes ahead try the hub, so a pause does not end such a stall. Nor is
    it counted as lost time, because one of those nodes may have found a faster connection.
    """
    seen = patience.window[-1]
    affordable = seen.missing_bytes > speed * _SECONDS_PER_MEASURING_NODE * seen.position
    # Bytes in a single tick are the beginning or the end of a flow, and say nothing of its speed.
    byte_counts = {each.received_bytes for each in patience.window}
    trickles = _is_slow_line(patience.stall) or len(byte_counts) > 2
    if affordable and trickles and speed < CRAWL_BYTES_PER_SECOND:
        return Cause.SLOW_LINE
    return None


def _is_slow_line(stall: Stall | None) -> bool:
    return stall is not None and stall.cause is Cause.SLOW_LINE


def _least_speed(patience: Patience) -> float:
    """Return the bytes per second below which a download from peers may count as stalled."""
    if patience.hub_speed:
        return patience.hub_speed / FASTER
    return max(CRAWL_BYTES_PER_SECOND, patience.source_speed * _THROTTLED_PART)


def _is_crowded(patience: Patience) -> bool:
    """Return whether the remaining peers seem overloaded with readers after a peer has failed."""
    first = patience.window[0]
    seen = patience.window[-1]
    if not seen.peer_failed or seen.missing_bytes <= first.unoffered_bytes:
        return False
    # On its way to the end of the line, a node shares each uplink even if no peer has failed.
    if _has_moved_down(patience):
        return False
    # A ready node gives no hint at what is possible. Only a detour does.
    possible = patience.hub_speed or patience.source_speed or inf
    return _speed(first, seen) < possible * _CROWDED_PART


def _has_moved_down(patience: Patience) -> bool:
    """Return whether the node has just changed to a source that has less of the tree."""
    return _source_speed(patience) < 0


def _source_speed(patience: Patience) -> float:
    """Return how many new bytes per second the peers have to offer.

    This is the lowest rate between recent observations, which ignores a jump after a change of
    peer.
    """
    return min(
        (earlier.unoffered_bytes - later.unoffered_bytes) / (later.now - earlier.now)
        for earlier, later in pairwise(patience.window)
    )


def _count_stall(patience: Patience, cause: Cause) -> Patience:
    """Begin or extend a stall, and begin a detour if the download has lost too much time."""
    window = patience.window
    seen = patience.window[-1]
    if patience.stall:
        stall = patience.stall
        seconds = seen.now - window[-2].now
    else:
        stall = Stall(cause, seen.now)
        seconds = WINDOW_SECONDS
    confirmed = seen.confirmed_at >= stall.noticed_at
    if not confirmed and seen.now - stall.noticed_at >= _PROMPT_SECONDS:
        return replace(patience, stall=Stall(cause, stall.noticed_at))
    source_seconds = 0.0
    if cause is Cause.SOURCE:
        source_seconds = stall.source_seconds + seconds
    stall = Stall(cause, stall.noticed_at, stall.seconds + seconds, source_seconds)
    lost = patience.lost_seconds + stall.seconds
    speed = _speed(window[0], seen)
    ends_soon = seen.missing_bytes <= speed * (_FINISH_SECONDS - lost)
    if ends_soon or not _is_detour_due(patience, stall):
        return replace(patience, stall=stall)
    returns = max(lost - ALLOWANCE_SECONDS, 0) // _RETURN_SECONDS
    until = seen.now + DETOUR_SECONDS * 10 ** min(returns, 2)
    if cause is Cause.UPSTREAM:  # the bytes that are still on their way down the line do not count
        speed = min(speed, _least_speed(patience))
    detour = Detour(cause, seen.now, until, speed)
    return Patience((seen,), lost + TICK_SECONDS, patience.hub_speed, detour=detour)


def _is_detour_due(patience: Patience, stall: Stall) -> bool:
    """Return whether the node has waited for its peers as long as it may."""
    seen = patience.window[-1]
    lost = patience.lost_seconds + stall.seconds
    used_up = lost >= ALLOWANCE_SECONDS or stall.source_seconds >= SOURCE_SECONDS
    if not used_up or stall.seconds < WINDOW_SECONDS:
        return False
    confirmed = seen.confirmed_at >= stall.noticed_at
    if stall.cause is not Cause.UPSTREAM or patience.hub_speed:
        return confirmed
    # The fault is further up the line. Before its first detour, this node gives the node next to
    # that fault some time to end the stall for everybody.
    if confirmed and stall.seconds >= _DEFER_SECONDS:
        return True
    # It gives no more than that in all. A series of broken links causes many short stalls, each of
    # which may end before it is confirmed, so an earlier one's confirmation is enough here.
    recently_confirmed = seen.now - seen.confirmed_at < _DEFER_SECONDS
    return recently_confirmed and lost >= ALLOWANCE_SECONDS + _DEFER_SECONDS


def _end_stall(patience: Patience) -> Patience:
    stall = patience.stall
    lost = patience.lost_seconds
    # A line that was slow only for a while costs nothing. Detours slow a shared link to the hub,
    # and would otherwise cause more of themselves.
    if stall and stall.seconds and not _is_slow_line(stall):
        lost += stall.seconds + TICK_SECONDS  # it began and ended between two observations
    return replace(patience, lost_seconds=lost, stall=None)


def _measure_hub(patience: Patience, detour: Detour, seen: Observation) -> Patience:
    """Measure the hub's speed during a detour, in which the node reads only from the hub.

    The detour ends when its time is up, or if the hub is not clearly faster than the peers.
    """
    if detour.first is None:
        if seen.received_bytes > patience.window[-1].received_bytes:
            detour = replace(detour, first=seen)
        elif detour.cause is Cause.NO_SOURCE and seen.now - detour.began_at >= SOURCE_SECONDS:
            # The hub is silent too, so any peer is welcome.
            detour = replace(detour, until=seen.now)
    elif seen.now - detour.first.now >= WINDOW_SECONDS and _speed(detour.first, seen):
        speed = _speed(detour.first, seen)
        part = _CROWDED_PART if detour.cause is Cause.CROWDED else 1 / 2
        if speed * part < detour.peer_speed:
            return _excuse_peers(patience, seen, max(speed, detour.peer_speed))
        patience = replace(patience, hub_speed=speed)
        detour = replace(detour, faster=True)
        if seen.received_bytes > 2 * speed * (seen.now - seen.began_at):
            # The peers have saved more than they have cost, as they do if a fleet shares the hub.
            patience = replace(patience, lost_seconds=0)
            detour = replace(detour, until=min(detour.until, detour.began_at + DETOUR_SECONDS))
    if seen.now >= detour.until:
        return replace(patience, window=(seen,), detour=None)
    return replace(patience, window=(seen,), detour=detour)


def _excuse_peers(patience: Patience, seen: Observation, speed: float) -> Patience:
    """Return the state for going back to the peers after the hub has proved not clearly faster.

    `speed` is the higher of the hub's and the peers' bytes per second.
    """
    age = seen.now - seen.began_at
    if speed < FASTER * CRAWL_BYTES_PER_SECOND:
        # So slow a hub excuses crawling peers. It is measured again, at ever longer intervals.
        return Patience((seen,), hub_speed=speed, hub_slow_until=seen.now + age)
    # The peers may have recovered just before the detour. Their cost until then still counts.
    late_seconds = max(age - seen.received_bytes / speed, 0)
    return Patience((seen,), min(patience.lost_seconds, late_seconds), speed)


def _paused(window: tuple[Observation, ...], now: float) -> tuple[Observation, ...]:
    """Shift observations so that the last is at `now`, as if no time had passed since then."""
    return tuple(replace(seen, now=seen.now + now - window[-1].now) for seen in window)


def _speed(earlier: Observation, later: Observation) -> float:
    return (later.received_bytes - earlier.received_bytes) / (later.now - earlier.now)
