"""Where a node reads a tree from: the rules of docs/peer-sync.md.

The nodes that download a tree form a ring, ordered by a hash of digest and node name.

1. A node follows the nearest one before it that leads it, for as long as bytes come.
2. If nobody leads it, it is the head: it reads from four ready nodes, or else from the hub.
3. A head steps down for a node that is ahead, or for a level head earlier in the ring.
4. A node keeps one follower. The others move down its line, to the end if that is ahead of them.
   Only slow nodes follow a slow one.
5. With minutes to go it also reads, for one period, from one step further up the line. If that
   triples its speed, it passes over those in between. The last step is the hub.
6. When nothing arrives, the nodes become heads in turn, five minutes apart.

There is no election: what a node does not know costs only bytes from the hub. Every function looks
at as few neighbours as it can, because each one is a request.

Rules: PS-CLI-01, NS-REQ-05.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from math import inf
from typing import Final

PERIOD_SECONDS: Final = 2.0
"""How long statuses get to appear, and over how long a speed is measured."""
STALL_SECONDS: Final = 300.0
LONG_SECONDS: Final = 60.0
"""A download that ends sooner is not worth a look further up."""
LEVEL_SHARE: Final = 1 / 32
"""Nodes whose bytes differ by less than this part of the tree are level."""
FASTER: Final = 3
"""A second source of the same speed can double a node's; only a much better one triples it."""
READY_SOURCES: Final = 4
STEPS: Final = 3


@dataclass(frozen=True, slots=True)
class Neighbour:
    """Another node, by its own unverified word.

    Args:
        earlier: it comes before this node in the ring.
        offers: it has bytes that this node lacks and can read now.
        source: the node that it follows.
        follower: the first of the nodes that follow it.
        last: the end of that follower's line.
        has_hub: it could read from the hub.
        preparing: it has not yet listed the files and counted its bytes.
        opaque: it does not say which bytes it has, so it can only be waited for.
        passed: the nodes that it passes over.
        slow: another node has passed over it.
    """

    node: str
    earlier: bool
    held_bytes: int = 0
    offers: bool = False
    head: bool = False
    source: str = ""
    follower: str = ""
    last: str = ""
    has_hub: bool = True
    preparing: bool = False
    opaque: bool = False
    passed: Collection[str] = ()
    slow: bool = False


@dataclass(frozen=True, slots=True)
class Follower:
    """A node that follows this one, as it said when it last asked for progress.

    Args:
        last: the end of its own line; itself if nobody follows it.
    """

    node: str
    last: str
    held_bytes: int = 0
    passed: frozenset[str] = frozenset()
    slow: bool = False


@dataclass(frozen=True, slots=True)
class View:
    """What a node knows at one moment.

    Args:
        received_bytes: counts those too that wait for a slow source's before they can be hashed.
        ring: the other nodes that download the tree, backwards from this one.
        ready: the nodes that have it and have not failed, in the order of `spread`.
        see: gives what a node last said; None if it has failed or does not download the tree.
        turn: how many nodes come before this one in the ring.
        informed: says whether the nodes have just been looked up, late enough to show all that
            began with this one, and whether those that were seen could answer.
        lenders: the nodes that send files of other trees in place of the hub.
    """

    node: str
    now: float
    size_bytes: int
    held_bytes: int
    received_bytes: int
    has_hub: bool
    ring: Sequence[str]
    ready: Sequence[str]
    see: Callable[[str], Neighbour | None]
    turn: int
    informed: Callable[[], bool]
    lenders: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Sources:
    """Places to read from: one node that still downloads, nodes that are ready, or the hub."""

    followed: str = ""
    ready: tuple[str, ...] = ()
    hub: bool = False


@dataclass(frozen=True, slots=True)
class Mark:
    """The bytes of a node, and of the one that it follows, at one time."""

    at: float
    own: int
    theirs: int


@dataclass(frozen=True, slots=True)
class Course:
    """What a node reads from, and what the rules remember between their calls.

    Args:
        moved_at: when its bytes last changed.
        further: what it reads from as well during this period, to see if it is faster.
        between: the nodes that it passes over if so.
        uninformed: it would open the hub after a lookup.
        stranded: it has no hub, and no node can bring it further.
        slow: another node has passed over it, so it belongs at the end of the line.
        passed: until when each slow node is passed over.
        marks: the ends of the last periods in which bytes came.
        steps: how many steps up it has looked since its speed was `looked_at_speed`.
        awaited_bytes: what the opaque nodes had when the wait for them was last prolonged.
    """

    moved_at: float
    held_bytes: int = 0
    sources: Sources = Sources()
    further: Sources = Sources()
    between: tuple[str, ...] = ()
    uninformed: bool = False
    stranded: bool = False
    slow: bool = False
    passed: Mapping[str, float] = field(default_factory=dict)
    marks: tuple[Mark, ...] = ()
    steps: int = 0
    looked_at_speed: float = inf
    awaited_bytes: int = 0

    @property
    def head(self) -> bool:
        """Say whether the node brings bytes into the ring."""
        return self.sources.hub or bool(self.sources.ready)


def rank(digest: str, node: str) -> bytes:
    """Return a node's place in a digest's ring. Every release must compute the same."""
    return hashlib.sha256(f"{digest} {node}".encode()).digest()


def backwards(digest: str, own_node: str, nodes: Iterable[str]) -> list[str]:
    """Return the other nodes in the ring's order, backwards from the nearest before this one."""
    own = rank(digest, own_node)
    ranks = sorted(((rank(digest, n), n) for n in nodes if n != own_node), reverse=True)
    return [n for place, n in ranks if place < own] + [n for place, n in ranks if place > own]


def spread(own_node: str, nodes: Iterable[str]) -> list[str]:
    """Return the other nodes in an order of this node's own, so that all get as many readers."""
    return sorted((n for n in nodes if n != own_node), key=lambda node: rank(own_node, node))


def is_behind(held_bytes: int, other_bytes: int, size_bytes: int) -> bool:
    """Say whether a node has so much less than another that the two are not level."""
    return other_bytes - held_bytes > size_bytes * LEVEL_SHARE


def first_follower(known: Follower | None, asking: Follower, size_bytes: int) -> Follower:
    """Return the follower that may stay: the one that came first, unless it is slow or behind."""
    if known is None or known.node == asking.node:
        return asking
    if asking.slow or asking.node in known.passed:
        return known
    slow = known.slow or known.node in asking.passed
    return asking if slow or is_behind(known.held_bytes, asking.held_bytes, size_bytes) else known


def begin(now: float, ready: Sequence[str]) -> Course:
    """Return the course of the first period: a line of the nodes known so far would not last."""
    return Course(now, sources=Sources(ready=tuple(ready[:READY_SOURCES])))


def choose(course: Course, view: View) -> Course:
    """Apply all rules but the fifth; at any time."""
    if view.held_bytes != course.held_bytes:
        course = replace(course, held_bytes=view.held_bytes, moved_at=view.now)
    course = replace(course, uninformed=False, stranded=False)
    idle_seconds = view.now - course.moved_at
    if len(_ready(course, view)) > len(view.ring):  # enough for all, so no line is needed
        return _as_head(course, view)
    if course.head and not any(_displaces(other, view) for other in _others(course, view)):
        return _as_head(course, view)
    if idle_seconds >= STALL_SECONDS * max(1, view.turn):
        return _stalled(course, view)
    source = _see(course, view, course.sources.followed)
    # Moves can close a line to a loop. Then nothing comes, and the ring's own order undoes it.
    if source is None or not (source.offers or idle_seconds < PERIOD_SECONDS):
        source = next((other for other in _others(course, view) if _leads(other, view)), None)
    if source is None:
        return _as_head(course, view)
    if source.opaque:  # ready nodes are better than a wait
        return _reading(course, Sources(ready=_ready(course, view)[:READY_SOURCES]))
    return _behind_the_first(source, course, view)


def measure(course: Course, view: View) -> Course:
    """Apply the fifth rule; at the end of each period, before `choose`."""
    passed = {node: until for node, until in course.passed.items() if until > view.now}
    source = _see(course, view, course.sources.followed)
    course = replace(course, passed=passed)
    if course.marks and course.marks[-1].own == view.received_bytes and not course.between:
        return course  # a trickle is measured from drop to drop
    mark = Mark(view.now, view.received_bytes, source.held_bytes if source else 0)
    course = replace(course, marks=(*course.marks[-2:], mark))
    if len(course.marks) < 3:
        return course
    (before, theirs_before), (speed, theirs) = (_speeds(*pair) for pair in pairwise(course.marks))
    if not course.between:
        return _step_up(course, view, max(before, speed)) if min(before, speed) > 0 else course
    # The source is to blame if it gets or passes on little, and not if it has just got faster too.
    faster = FASTER * course.looked_at_speed
    to_blame = speed >= FASTER * theirs or theirs_before >= faster
    if speed >= faster and to_blame:
        passed = passed | dict.fromkeys(course.between, view.now + STALL_SECONDS)
        course = replace(course, passed=passed, steps=0, looked_at_speed=speed)
        course = _reading(course, course.further)
    return replace(course, further=Sources(), between=(), marks=course.marks[-1:])


def _speeds(first: Mark, second: Mark) -> tuple[float, float]:
    seconds = second.at - first.at
    return (second.own - first.own) / seconds, (second.theirs - first.theirs) / seconds


def _step_up(course: Course, view: View, speed: float) -> Course:
    """Begin the next look further up, if one is due: the further, the more must be at stake."""
    steps = 1 if speed * FASTER < course.looked_at_speed else course.steps + 1
    seconds_left = (view.size_bytes - view.held_bytes) / speed
    if steps > STEPS or seconds_left < LONG_SECONDS * 2 ** (steps - 1):
        return course
    course = replace(course, steps=steps, looked_at_speed=speed)
    between = tuple(view.lenders) if course.sources.hub else ()
    for step, sources in enumerate(_line(course, view), start=bool(between)):
        if step == steps:
            return replace(course, further=sources, between=between)
        between += (sources.followed,) if sources.followed else sources.ready
    return course


def _line(course: Course, view: View) -> Iterator[Sources]:
    """Yield the places through which bytes come to this node, from its own source up."""
    source = course.sources.followed
    while source:
        other = view.see(source)
        if other is None or other.opaque:
            return
        yield Sources(source)
        if not (other.source or other.head) or other.source == view.node:
            return
        source = other.source
    ready = () if course.sources.hub else _ready(course, view)
    if ready:
        yield Sources(ready=ready[:READY_SOURCES])
    # Many ready nodes have many readers, and the hub is not to hear from them all.
    if view.has_hub and len(ready) < READY_SOURCES:
        yield Sources(hub=True)


def _behind_the_first(source: Neighbour, course: Course, view: View) -> Course:
    """Follow a source; if it is taken, the end of its line, or else its first follower."""
    for _ in range(STEPS):
        first = _see(course, view, source.follower)
        if first is None or (first.slow and not course.slow):
            break
        course = replace(course, slow=course.slow or view.node in first.passed)
        last = _see(course, view, source.last)
        source = last if last and last.offers else first
    visited = {source.node}
    while source.slow and not course.slow:  # those belong at the end
        above = _see(course, view, source.source)
        if above is None or above.node in visited:
            break
        source = above
        visited.add(above.node)
    return _reading(course, Sources(source.node))


def _leads(other: Neighbour, view: View) -> bool:
    """Say whether a node has bytes for this one, or is the one to get them."""
    if other.opaque and other.held_bytes > view.held_bytes:
        return True
    if other.offers and not view.ready:
        return True
    if is_behind(view.held_bytes, other.held_bytes, view.size_bytes):
        return other.offers
    able = other.has_hub or bool(view.ready)
    return _keeps_up(other, view) and (other.head or (able and (other.earlier or not view.has_hub)))


def _displaces(other: Neighbour, view: View) -> bool:
    """Say whether a node makes this one needless as a head."""
    if is_behind(view.held_bytes, other.held_bytes, view.size_bytes):
        return other.offers or other.head
    return other.head and other.earlier and _keeps_up(other, view)


def _keeps_up(other: Neighbour, view: View) -> bool:
    return other.preparing or not is_behind(other.held_bytes, view.held_bytes, view.size_bytes)


def _as_head(course: Course, view: View) -> Course:
    if ready := _ready(course, view):
        return _reading(course, Sources(ready=ready[:READY_SOURCES]))
    if course.sources.hub or view.informed():
        return _at_hub(course, view)
    if view.now - course.moved_at >= STALL_SECONDS * max(1, view.turn):
        return _at_hub(course, view)
    return replace(_reading(course, Sources()), uninformed=True)


def _stalled(course: Course, view: View) -> Course:
    """End a wait, unless it is for opaque nodes that move."""
    awaited_bytes = sum(other.held_bytes for other in _others(course, view) if other.opaque)
    if awaited_bytes > course.awaited_bytes:
        return replace(course, awaited_bytes=awaited_bytes, moved_at=view.now)
    stuck = (other.node for other in _others(course, view) if _displaces(other, view))
    passed = {**course.passed, **dict.fromkeys(stuck, view.now + STALL_SECONDS)}
    return _as_head(replace(course, passed=passed), view)


def _at_hub(course: Course, view: View) -> Course:
    if view.has_hub:
        return _reading(course, Sources(hub=True))
    # A slow node is better than none.
    if any(node in view.ready for node in course.passed):
        return _as_head(replace(course, passed={}), view)
    return replace(_reading(course, Sources()), stranded=True)


def _reading(course: Course, sources: Sources) -> Course:
    """Return a course with these sources; what was measured with others is void."""
    if sources == course.sources:
        return course
    return replace(course, sources=sources, further=Sources(), between=(), marks=())


def _ready(course: Course, view: View) -> tuple[str, ...]:
    return tuple(node for node in view.ready if node not in course.passed)


def _others(course: Course, view: View) -> Iterator[Neighbour]:
    return filter(None, (_see(course, view, node) for node in view.ring))


def _see(course: Course, view: View, node: str) -> Neighbour | None:
    return None if node in {"", view.node} or node in course.passed else view.see(node)
