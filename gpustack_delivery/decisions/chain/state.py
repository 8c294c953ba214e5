"""The inputs and the state of the rules for choosing a peer.

For each decision the caller gathers in `ChainFacts` what the node knows, in which other nodes
appear as `Neighbour` reports. It passes those facts and the previous `ChainState` to the rules, and
gets a new `ChainState`, whose `Sources` say where to read. All of these objects are immutable.

To *pass over* a node means to ignore it for five minutes, because it was found to be a bottleneck.
Two nodes are *level* if their progress differs by no more than `LEVEL_PART` of the tree. Otherwise
one of them is *clearly behind*.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final

from gpustack_delivery.decisions.chain.order import Zones
from gpustack_delivery.decisions.chain.slow_sources import BOTTLENECK_COOLDOWN_SECONDS, Cooldowns
from gpustack_delivery.decisions.chain.stall_budget import OriginFallback

PERIOD_SECONDS: Final = 2.0
"""How often sources are chosen and speeds are measured.

A new download also waits this long for the nodes that started with it to write their statuses.
"""
HOP_SECONDS: Final = 0.1
"""The delay that each node adds to a chain, as measured between real plugins."""
SLOW_HOP_SECONDS: Final = 3 * HOP_SECONDS
"""The longest delay of a node that is not at fault."""
LEVEL_PART: Final = 1 / 32
"""The part of the tree by which two nodes may differ and still count as level."""
READY_SOURCES: Final = 4
"""The largest number of peers with the whole tree that one node reads from at once."""
READY_PER_CHAIN: Final = 2
"""How many nodes with the whole tree feed one chain. Roots do not load them evenly."""
STEPS: Final = 3
"""The most steps that a node goes up the chain to try a source, or down it to find its place."""


@dataclass(frozen=True, slots=True)
class Neighbour:
    """Another downloading node, according to its own report, which is not verified.

    Args:
        precedes: whether its place in the chain is before this node's (see `order`).
        has_lower_rank: decides between two roots. All nodes agree on it, but not on places.
        silent: whether its latest response is overdue, so that this is the report before it.
        held_bytes: how many bytes it has.
        has_new_bytes: whether it has bytes that this node lacks and can read now.
        is_root: whether it reads from the origin or from ready nodes, or has finished.
        source: the node that it follows, or None.
        downstream: its first downstream peer, or None.
        last: the node at the end of the chain behind that downstream peer.
        has_origin: whether it could read from the origin.
        preparing: whether it has yet to list the files and count the bytes that it has.
        whole_only: whether nothing can be read from it until it has the whole tree. That is true of
            any plugin that implements only the contract's routes.
        passed: the nodes that it passes over.
        slow: see `ChainState.slow`.
        can_help: whether it would download a share from the origin (see `shares`).
        helps: whether it does so now.
        has_helpers: whether it is a root that has given shares away.
        read_ahead_bytes: how many bytes it has received out of order, and cannot pass on yet.
    """

    node: str
    precedes: bool
    has_lower_rank: bool = False
    silent: bool = False
    held_bytes: int = 0
    has_new_bytes: bool = False
    is_root: bool = False
    source: str | None = None
    downstream: str | None = None
    last: str | None = None
    has_origin: bool = True
    preparing: bool = False
    whole_only: bool = False
    passed: Collection[str] = ()
    slow: bool = False
    can_help: bool = False
    helps: bool = False
    has_helpers: bool = False
    read_ahead_bytes: int = 0


@dataclass(frozen=True, slots=True)
class DownstreamPeer:
    """A node that follows this one, as it described itself in its latest poll for progress.

    Args:
        last: the node at the end of the chain behind it, or the node itself if it has no downstream
            peer.
        passed: the nodes that it passes over.
        slow: see `ChainState.slow`.
    """

    node: str
    last: str
    held_bytes: int = 0
    passed: frozenset[str] = frozenset()
    slow: bool = False


@dataclass(frozen=True, slots=True)
class ChainFacts:
    """What a node knows about its download and its peers when it chooses its sources.

    Args:
        size_bytes: the size of the tree.
        held_bytes: how many bytes the node has hashed.
        received_bytes: how many bytes have arrived, hashed or not. Speeds are measured by this
            number, because one slow source can block the hashing of a faster source's bytes.
        has_origin: whether the artifact has an origin to read from.
        others: the other nodes that download the tree, in the order of `search_order`.
        ready: the nodes that have the tree and have not failed, in the order of `reading_order`.
        see: returns a node's report, and asks the node if necessary. It returns None if the node
            has failed or is not downloading the tree.
        position: how many downloading nodes precede this one.
        knows_chain: returns whether the facts are complete enough to turn to the origin. The lookup
            must be recent, and late enough to show all nodes that started with this one, and peers
            must not be failing in numbers for lack of the API server.
        zones: the zone of each node that has one; empty if zones are not used.
        missing: how many bytes of each share the node lacks (see `shares`).
        other_tree_nodes: the nodes that send files of other trees in place of the origin.
        stalled: whether `stall_budget` counts the present time as lost to peers.
        fallback: set while `stall_budget` keeps the node at the origin.
        began_at: when its first period ended.
        share: the share that the node downloads for a root, or None.
        unlisted: whether its own status did not show this download at the latest lookup.
        last: the node at the end of the chain behind this one, or None.
        read_ahead_bytes: how many bytes have arrived behind a range that is still missing.
        better_alone: whether it may need many slow streams, which helpers would cost it.
    """

    node: str
    now: float
    size_bytes: int
    held_bytes: int
    received_bytes: int
    has_origin: bool
    others: Sequence[str]
    ready: Sequence[str]
    see: Callable[[str], Neighbour | None]
    position: int
    knows_chain: Callable[[], bool]
    zones: Zones = field(default_factory=dict)
    missing: Sequence[int] = ()
    other_tree_nodes: Sequence[str] = ()
    stalled: bool = False
    fallback: OriginFallback | None = None
    began_at: float = 0
    unlisted: bool = False
    share: int | None = None
    last: str | None = None
    read_ahead_bytes: int = 0
    better_alone: bool = False

    def in_zone(self, nodes: Iterable[str]) -> tuple[str, ...]:
        """Return those of some nodes that are in this node's zone; all, if it has no zone."""
        zone = self.zones.get(self.node)
        return tuple(node for node in nodes if zone is None or self.zones.get(node) == zone)


@dataclass(frozen=True, slots=True)
class Sources:
    """Where to read: from one downloading node, from ready nodes, or from the origin. Or nowhere.

    Args:
        branch: whether the node begins a branch, and so is meant to be a second downstream peer.
    """

    followed: str | None = None
    ready: tuple[str, ...] = ()
    origin: bool = False
    branch: bool = False

    @property
    def nodes(self) -> tuple[str, ...]:
        """Return the followed node or the ready nodes."""
        return (self.followed,) if self.followed else self.ready


@dataclass(frozen=True, slots=True)
class ByteCounts:
    """How many bytes this node has received, and another node holds, at one time.

    Args:
        has_helpers: whether the other node was a root with helpers at that time.
        read_ahead: the bytes that the other node has received and cannot pass on yet.
        share: the share that this node was fetching from the origin at that time, or None.
    """

    at: float
    own: int
    theirs: int
    has_helpers: bool = False
    read_ahead: int = 0
    share: int | None = None

    @classmethod
    def of(cls, facts: ChainFacts, other: Neighbour | None) -> ByteCounts:
        """Return the current byte counts of this node and of `other` (0 if that is None)."""
        own = facts.received_bytes
        if other is None:
            return cls(facts.now, own, 0, share=facts.share)
        return cls(
            facts.now, own, other.held_bytes, other.has_helpers, other.read_ahead_bytes, facts.share
        )


@dataclass(frozen=True, slots=True)
class Loss:
    """How many bytes a node has fallen behind, and how long its source took to get them."""

    size_bytes: int = 0
    seconds: float = 0


@dataclass(frozen=True, slots=True)
class Sharing:
    """How a root shares the download from the origin (see `shares`).

    Args:
        helpers: the node that downloads each share that the root has given away.
        dismissed: the nodes that get no share for a while.
        shared_speed: the root's speed before sharing paused, or 0 if it has not.
        arrears: by how many bytes each helper has fallen short of what the root expects.
        reviewed_at: when the root last compared its helpers with itself.
        missing: how many bytes of each share it lacked then.
        own_bytes: how many bytes of its own shares the root has got.
        own_seconds: how long it has worked on them.
    """

    helpers: Mapping[int, str] = field(default_factory=dict)
    dismissed: Cooldowns[str] = field(default_factory=Cooldowns)
    shared_speed: float = 0
    arrears: Mapping[str, float] = field(default_factory=dict)
    reviewed_at: float = 0
    missing: Sequence[int] = ()
    own_bytes: int = 0
    own_seconds: float = 0

    @property
    def own_speed(self) -> float:
        """Return the bytes per second that the root itself gets from the origin, or 0 at first."""
        if not self.own_seconds:
            return 0
        return self.own_bytes / self.own_seconds


@dataclass(frozen=True, slots=True)
class ChainState:
    """A node's sources, and what the rules remember from one call to the next.

    Args:
        moved_at: when `held_bytes` last changed.
        probe: the additional source that the node reads from during this period, to measure it.
        probe_skips: the nodes that it will pass over if the probe succeeds. Empty without a probe.
        probe_share: the only share that the probe requests from the origin, or None for all of
            them.
        needs_lookup: whether the caller must look up the nodes before this one may use the origin.
        stranded: whether the node has no origin, and no other node can give it more bytes.
        slow_until: until when the node belongs at the end of the chain, because it was passed over
            or could not keep up; 0 otherwise. This expires because the node may recover, or may
            have been no slower than the others.
        passed: the nodes that it passes over.
        counts: the byte counts at the ends of the last three periods in which bytes arrived.
        steps: how many steps up the chain its latest probe went.
        speed_before_probe: its speed before the latest probe, or during it if that one succeeded.
        loss: how far it has fallen behind the followed node in consecutive periods.
        abandoned: the nodes that it read from before its current origin fallback.
        root_counts: up to two samples of its root's progress, to decide whether to branch.
    """

    moved_at: float
    held_bytes: int = 0
    sources: Sources = Sources()
    probe: Sources = Sources()
    probe_skips: tuple[str, ...] = ()
    probe_share: int | None = None
    needs_lookup: bool = False
    stranded: bool = False
    slow_until: float = 0
    passed: Cooldowns[str] = field(default_factory=Cooldowns)
    counts: tuple[ByteCounts, ...] = ()
    steps: int = 0
    speed_before_probe: float = inf
    loss: Loss = Loss()
    abandoned: tuple[str, ...] = ()
    root_counts: tuple[ByteCounts, ...] = ()
    sharing: Sharing = field(default_factory=Sharing)

    @property
    def slow(self) -> bool:
        """Return whether the node belongs at the end of the chain, behind all faster nodes."""
        return self.slow_until > 0

    @property
    def is_root(self) -> bool:
        """Return whether the node is the chain's root, and so reads from outside the chain."""
        return self.sources.origin or bool(self.sources.ready)


def is_behind(held_bytes: int, other_bytes: int, size_bytes: int) -> bool:
    """Return whether `held_bytes` trails `other_bytes` by more than `LEVEL_PART` of the tree."""
    return other_bytes - held_bytes > size_bytes * LEVEL_PART


def with_sources(state: ChainState, sources: Sources) -> ChainState:
    """Switch to other sources, and drop the speed probe and all that was measured so far."""
    if sources == state.sources:
        return state
    return replace(without_probe(state), sources=sources, counts=(), loss=Loss())


def without_probe(state: ChainState) -> ChainState:
    """Return the state without the additional source whose speed the node was testing."""
    return replace(state, probe=Sources(), probe_skips=(), probe_share=None)


def as_slow(state: ChainState, facts: ChainFacts) -> ChainState:
    """Mark this node as slow, so that it moves to the end of the chain."""
    return replace(state, slow_until=facts.now + BOTTLENECK_COOLDOWN_SECONDS)


def usable_ready(state: ChainState, facts: ChainFacts) -> tuple[str, ...]:
    """Return the nodes that have the whole tree and are not in a cooldown for being slow."""
    return tuple(node for node in facts.ready if not state.passed.has(node, facts.now))


def nearest_ready(state: ChainState, facts: ChainFacts) -> tuple[str, ...]:
    """Return the usable ready nodes; only this zone's, if it has `READY_PER_CHAIN` of them."""
    ready = usable_ready(state, facts)
    near = facts.in_zone(ready)
    if len(near) >= READY_PER_CHAIN:
        return near
    return ready


def visible(state: ChainState, facts: ChainFacts, node: str | None) -> Neighbour | None:
    """Return a peer's progress report; None for no node, this node, or a skipped or failed peer."""
    if node is None or node == facts.node or state.passed.has(node, facts.now):
        return None
    return facts.see(node)
