"""Finds a bottleneck in the chain by trying another source.

A chain is as slow as its slowest node, and a node cannot tell from its own speed whether another
source would be faster. It therefore runs a *speed probe*: for one period it reads from its current
source and also from one further up. For a downstream peer, one step up is the source of the node
that it follows. Above the root are the ready nodes, and above those is the origin.

If the probe raises the node's speed enough, the node switches to the tried source, and passes over
the nodes in between for five minutes. A node that falls behind the node that it follows, and that
no probe has helped, is the bottleneck itself. It marks itself as slow, and so moves to the end of
the chain.

Speed probes cost traffic, possibly at the origin, so a short download runs none (see
`_least_seconds`). The first goes one step up, and each further one a step higher, up to `STEPS`.
The sequence starts again after a success, or if the node slows down or falls behind.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from gpustack_delivery.decisions.chain.slow_sources import (
    BOTTLENECK_COOLDOWN_SECONDS,
    CRAWL_BYTES_PER_SECOND,
    FASTER,
    is_slow,
)
from gpustack_delivery.decisions.chain.state import (
    PERIOD_SECONDS,
    READY_SOURCES,
    SLOW_HOP_SECONDS,
    STEPS,
    ByteCounts,
    ChainFacts,
    ChainState,
    Loss,
    Neighbour,
    Sources,
    as_slow,
    is_behind,
    nearest_ready,
    usable_ready,
    visible,
    with_sources,
    without_probe,
)

LONG_SECONDS: Final = 60.0
"""How many seconds of a download must remain for a probe to be worthwhile."""
SHORT_SECONDS: Final = 22.0
"""Replaces `LONG_SECONDS` for the first probe of a node that may be next to a bottleneck."""
CLEARLY_FASTER: Final = 1.25
"""The speed-up that suffices instead of `FASTER` if having two sources cannot explain it."""


def begin_counting(state: ChainState, facts: ChainFacts) -> ChainState:
    """Start measuring speed if the node's sources are new. Call this after `choice.choose`."""
    if state.counts:
        return state
    source = visible(state, facts, state.sources.followed)
    return replace(state, counts=(ByteCounts.of(facts, source),))


def find_bottleneck(state: ChainState, facts: ChainFacts) -> ChainState:
    """Measure the node's recent speed, and judge or start a probe of a source further up.

    Call this at the end of each period, before `choice.choose`. It needs the speeds of two periods
    with the same sources, so it does nothing for a while after the sources have changed.
    """
    state = replace(state, passed=state.passed.at(facts.now))
    if state.slow and state.slow_until <= facts.now:
        state = replace(state, slow_until=0, loss=Loss())
    if not _has_new_count(state, facts):
        return state
    latest = ByteCounts.of(facts, visible(state, facts, state.sources.followed))
    state = replace(state, counts=(*state.counts[-2:], latest))
    periods = [_Speeds.between(*pair) for pair in pairwise(state.counts)]
    if state.probe_skips:
        return _end_probe(state, facts, periods)
    state = _count_loss(state, periods)
    if len(periods) < 2 or min(period.own for period in periods) <= 0:
        return state
    speed = max(period.own for period in periods)
    state = _begin_probe(state, facts, speed)
    if _falls_behind(state, facts) and not state.probe_skips and _can_step_back(facts, speed):
        return as_slow(state, facts)
    return state


def _has_new_count(state: ChainState, facts: ChainFacts) -> bool:
    """Return whether to record a new byte count: enough time has passed, and bytes have arrived.

    The first count, and the one that ends a probe, are always recorded.
    """
    if not state.counts or state.probe_skips:
        return True
    last = state.counts[-1]
    return facts.now - last.at >= PERIOD_SECONDS / 2 and facts.received_bytes > last.own


def _end_probe(state: ChainState, facts: ChainFacts, periods: Sequence[_Speeds]) -> ChainState:
    if _is_spoiled(state, facts):
        return replace(without_probe(state), steps=0, counts=state.counts[-1:])
    judged = _judge_probe(state, facts, *periods)
    if judged.sources != state.sources:
        return judged
    return _count_loss(judged, periods)


def _is_spoiled(state: ChainState, facts: ChainFacts) -> bool:
    """Return whether a probe of other nodes proves nothing, because the node got a share meanwhile.

    What the origin sends for that share would pass for the merit of the tried nodes. A node that
    was falling behind has other evidence of a bottleneck, and must not lose time.
    """
    *earlier, last = (count.share for count in state.counts)
    became_helper = last is not None and None in earlier
    return became_helper and not (state.probe.origin or _falls_behind(state, facts))


def _can_step_back(facts: ChainFacts, speed: float) -> bool:
    """Return whether enough of the download remains to move this node behind all its peers."""
    return facts.size_bytes - facts.held_bytes > speed * len(facts.others) * SLOW_HOP_SECONDS


@dataclass(frozen=True, slots=True)
class _Speeds:
    """The bytes per second that this node has received, and that the followed node has gained.

    What the followed node has read ahead counts for both, since it is on its way. A node that is
    adding streams would otherwise seem slow, because most of its new bytes are read ahead.
    """

    own: float
    theirs: float
    seconds: float
    on_its_way: float

    @classmethod
    def between(cls, first: ByteCounts, second: ByteCounts) -> _Speeds:
        seconds = second.at - first.at
        on_its_way = second.read_ahead - first.read_ahead
        own = second.own - first.own + on_its_way
        theirs = second.theirs - first.theirs + on_its_way
        return cls(own / seconds, theirs / seconds, seconds, on_its_way / seconds)


def _count_loss(state: ChainState, periods: Sequence[_Speeds]) -> ChainState:
    """Add up how far this node falls behind the peer that it reads from.

    The total is reset unless that peer was at least 25 % faster in every one of `periods`.
    """
    if not periods or not all(is_slow(one.own, one.theirs, CLEARLY_FASTER) for one in periods):
        return replace(state, loss=Loss())
    last = periods[-1]
    size_bytes = int((last.theirs - last.own) * last.seconds)
    loss = Loss(state.loss.size_bytes + size_bytes, state.loss.seconds + size_bytes / last.theirs)
    return replace(state, loss=loss)


def _falls_behind(state: ChainState, facts: ChainFacts) -> bool:
    """Return whether the node is falling behind the followed node and is not yet marked slow.

    Only the loss in consecutive periods counts, and not a lead that the other node began with. It
    must amount to a whole period, because the followed node's bytes become readable in bursts.

    A helper with a very slow source cannot tell who is to blame, because a probe does not speed up
    its share. It leaves that to `stall_budget`.
    """
    if state.slow or (facts.share is not None and facts.stalled):
        return False
    loss = state.loss
    return loss.seconds >= PERIOD_SECONDS and is_behind(0, loss.size_bytes, facts.size_bytes)


def _begin_probe(state: ChainState, facts: ChainFacts, speed: float) -> ChainState:
    """Start trying a source further up the chain, if there is one and the download is long."""
    source = visible(state, facts, state.sources.followed)
    behind = _falls_behind(state, facts)
    slowed = is_slow(speed, state.speed_before_probe, CLEARLY_FASTER**2)
    steps = state.steps + 1
    if slowed or behind:
        steps = 1
    seconds_left = (facts.size_bytes - facts.held_bytes) / speed
    if steps > STEPS or seconds_left < _least_seconds(steps, source, speed, behind=behind):
        return state
    # A helper's speed includes its share. Another node can be compared with it only if the helper
    # still falls behind, whereas the origin is tried on that very share.
    if facts.share is not None and not (behind or (source and source.is_root)):
        return state
    state = replace(state, steps=steps, speed_before_probe=speed)
    # A root at the origin may be reading some files from nodes that have them in other trees. Those
    # nodes then count as its current source, and the probe requests the same files from the origin.
    skips: tuple[str, ...] = ()
    first_step = 0
    if state.sources.origin and facts.other_tree_nodes:
        skips = tuple(facts.other_tree_nodes)
        first_step = 1
    for step, sources in enumerate(_upstream(state, facts, seconds_left), start=first_step):
        if step == steps:
            share = _share_to_try(state, facts) if sources.origin else None
            return replace(state, probe=sources, probe_skips=skips, probe_share=share)
        if sources.followed:
            skips += (sources.followed,)
        else:
            skips += nearest_ready(state, facts)
    return state


def _least_seconds(steps: int, source: Neighbour | None, speed: float, *, behind: bool) -> float:
    """Return how many seconds of a download must remain to justify trying another source."""
    if steps > 1:
        return LONG_SECONDS * 2.0 ** (steps - 1)
    if behind or (source and source.has_helpers):
        return SHORT_SECONDS / 2  # a bottleneck is certain, or the probe costs only one share
    if speed < CRAWL_BYTES_PER_SECOND or (source and source.is_root):
        return SHORT_SECONDS
    return LONG_SECONDS


def _share_to_try(state: ChainState, facts: ChainFacts) -> int | None:
    """Return the share (group of files) with which to test the origin's speed; None for any file.

    Beside a root with helpers, one more node at the origin would add a quarter without being any
    better. The node therefore takes the place of one helper. That gains nothing, unless the root
    passes that share on more slowly than the origin sends it.
    """
    source = visible(state, facts, state.sources.followed)
    if source is None or not source.has_helpers:
        return None
    if facts.share is not None:
        return facts.share
    return facts.missing.index(max(facts.missing))


def _judge_probe(
    state: ChainState, facts: ChainFacts, before: _Speeds, during: _Speeds
) -> ChainState:
    """End a probe, and switch to the tried source if the skipped nodes are the bottleneck.

    Two things must be true for that. First, the skipped nodes must be to blame: the followed node
    receives more slowly than this one did in the probe, or passes on much less than it receives. (A
    root follows no node, so its sources always meet this condition.) Second, the probe must have
    raised this node's speed. A second source can double the speed without being any better, so the
    speed must triple. A gain of a quarter is enough where having two sources cannot explain it: if
    the node outran the root by trying the origin, or if it was falling behind and tried another
    downloading node.

    If the probe fails and this node is falling behind, it marks itself as slow.
    """
    base = state.speed_before_probe
    behind = _falls_behind(state, facts)
    # `beside_root`: the node follows the root, and is trying the origin. If it receives faster than
    # the root does, it has caught up with the root, so the extra speed came from the origin.
    beside_root = state.probe.origin and state.probe_skips == (state.sources.followed,)
    # The root's earlier speed counts too, because the probe may have taken half of their common
    # link to the origin, and because the root's bytes become readable in bursts.
    if beside_root:
        gets_little = is_slow(max(before.theirs, during.theirs), during.own, CLEARLY_FASTER)
    else:
        gets_little = is_slow(during.theirs, during.own)
    # `passes_little`: the followed node receives faster than it sends to this one. That counts only
    # if the tried source is another downloading node. Otherwise a root with a fast link to the
    # origin would lose its downstream peers to the origin, one after the other.
    passes_little = behind and bool(state.probe.followed)
    # A root's new helpers speed up this node before they speed up the root.
    helpers_are_new = state.counts[-1].has_helpers and not state.counts[0].has_helpers
    outran_root = beside_root and gets_little
    clear = passes_little or (outran_root and not helpers_are_new)
    # `kept_back`: the followed node received much faster than this one before the probe, and did
    # not merely begin to speed up then, as it does with a probe of its own. A helper cannot tell
    # that, because its probe lifts the limit on its own share.
    was_faster = is_slow(base, before.theirs) and not is_slow(before.theirs, during.theirs, 2)
    kept_back = was_faster and facts.share is None
    to_blame = gets_little or passes_little or kept_back
    needed_gain = CLEARLY_FASTER if clear else FASTER
    # Only bytes that have arrived can be the probe's merit.
    if to_blame and is_slow(base, during.own - max(during.on_its_way, 0), needed_gain):
        passed = state.passed.plus(state.probe_skips, facts.now, BOTTLENECK_COOLDOWN_SECONDS)
        state = replace(state, passed=passed, steps=0, speed_before_probe=during.own)
        state = with_sources(state, state.probe)
    elif behind:
        state = as_slow(state, facts)
    elif outran_root and helpers_are_new:
        state = replace(state, steps=0)  # the probe is repeated
    return replace(without_probe(state), counts=state.counts[-1:])


def _upstream(state: ChainState, facts: ChainFacts, seconds_left: float) -> Iterator[Sources]:
    """Yield the node's current source, and then each source further up, in order."""
    source = state.sources.followed
    while source:
        other = facts.see(source)
        if other is None or other.whole_only:
            return
        yield Sources(source)
        if not (other.source or other.is_root) or other.source == facts.node:
            return
        source = other.source
    ready: tuple[str, ...] = ()
    if not state.sources.origin:
        ready = nearest_ready(state, facts)
    if ready:
        yield Sources(ready=ready[:READY_SOURCES])
    # With many ready nodes there can be many roots, and they must not all try the origin. One more
    # of them may do so for every two minutes that the download will take.
    affordable = seconds_left >= 2 * LONG_SECONDS * (facts.position + 1)
    few_roots = not ready or len(usable_ready(state, facts)) < READY_SOURCES
    if facts.has_origin and (few_roots or affordable):
        yield Sources(origin=True)
