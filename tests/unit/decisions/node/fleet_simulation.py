"""A fleet that downloads one tree by the ring's rules, with links as its only cost.

A node's bytes are one prefix. It reads what its sources had at the end of the last tick, and links
are shared evenly among those who want them. Statuses appear late, and stay after a node's death.
"""

from __future__ import annotations

import random
from collections import defaultdict
from dataclasses import dataclass, field
from math import inf
from typing import Final

from gpustack_delivery.decisions.node.line_state import Follower, Neighbour, RouteState, View
from gpustack_delivery.decisions.node.ring import (
    PERIOD_SECONDS,
    begin,
    choose,
    first_follower,
    rank,
    reading_order,
    ring_order,
)
from gpustack_delivery.decisions.node.trials import find_bottleneck

TICK: Final = 0.25
LINK: Final = 1e9
"""Bytes a second, in each direction."""
HUB: Final = "hub"


@dataclass
class Node:
    """One node. `down`, `up` and `from_hub` are its links' rates."""

    name: str
    place: int
    starts_at: float = 0
    dies_at: float = inf
    down: float = LINK
    up: float = LINK
    from_hub: float = LINK
    held: int = 0
    status_delay: float = 1
    done: bool = False
    follower: Follower | None = None
    followed_at: float = 0
    state: RouteState | None = None
    ring: list[str] = field(default_factory=list)
    ready: list[str] = field(default_factory=list)
    period_ends_at: float = 0
    looked_up_at: float = -inf
    asked: set[str] = field(default_factory=set)


class Fleet:
    """`nodes` is in the ring's order.

    Args:
        seconds: how long the tree takes through one link.
        hub_rate: what the hub sends to all nodes together.
    """

    def __init__(self, seed: int, count: int, seconds: float, hub_rate: float = LINK) -> None:
        self.random = random.Random(seed)  # noqa: S311 - a repeatable simulation
        self.digest = f"sha256:{seed:064x}"
        self.size = int(seconds * LINK)
        self.hub_rate = hub_rate
        self.hub_sent = 0.0
        self.api_down = (inf, inf)
        self.now = 0.0
        names = sorted((f"node-{n}" for n in range(count)), key=lambda n: rank(self.digest, n))
        self.nodes = [
            Node(name, place, self.random.uniform(0, 0.75), status_delay=self.random.uniform(0, 1))
            for place, name in enumerate(names)
        ]
        self._by_name = {node.name: node for node in self.nodes}

    @property
    def copies(self) -> float:
        """Return how many times the hub has sent the tree."""
        return self.hub_sent / self.size

    def make_ready(self, node: Node) -> None:
        """Give a node the tree before the others start."""
        node.held, node.done, node.starts_at = self.size, True, -inf

    def run(self, awaited: list[Node], limit_seconds: float = 3600) -> float:
        """Return when the last of these nodes that does not die has the tree."""
        awaited = [node for node in awaited if node.dies_at == inf]
        while not all(node.done for node in awaited):
            assert self.now < limit_seconds, "the fleet is stuck"
            self.run_until(self.now + TICK)
        return self.now

    def run_until(self, seconds: float) -> None:
        """Let time pass."""
        while self.now < seconds:
            running = [n for n in self.nodes if self._alive(n) and not n.done]
            self.random.shuffle(running)
            for node in running:
                self._steer(node)
            self._move(running)
            self.now += TICK

    def _alive(self, node: Node) -> bool:
        return node.starts_at <= self.now < node.dies_at

    def _steer(self, node: Node) -> None:
        if node.state is None:
            node.state, node.period_ends_at = RouteState(self.now), self.now + PERIOD_SECONDS
            self._look_up(node)
            node.state = begin(self.now, node.ready)
        elif self.now >= node.period_ends_at:
            node.period_ends_at += PERIOD_SECONDS
            age = node.looked_up_at - node.starts_at
            if self.now < node.starts_at + 2 * PERIOD_SECONDS:
                node.state = RouteState(node.starts_at)
            if age < PERIOD_SECONDS or (node.state.head and self.now - node.looked_up_at > age):
                self._look_up(node)
            node.state = find_bottleneck(node.state, self._view(node))
            self._choose(node)
        if (source := self._by_name.get(node.state.sources.followed)) and self._alive(source):
            self._follow(node, source)

    def _follow(self, node: Node, source: Node) -> None:
        assert node.state
        last, passed = self._line_of(node)[1] or node.name, frozenset(node.state.passed)
        wanted = Follower(node.name, last, node.held, passed, node.state.slow)
        known = source.follower if self._line_of(source)[0] else None
        source.follower = first_follower(known, wanted, self.size)
        if source.follower is wanted:
            source.followed_at = self.now

    def _choose(self, node: Node) -> None:
        assert node.state
        node.state = choose(node.state, self._view(node))
        if node.state.needs_lookup and self.now >= node.starts_at + PERIOD_SECONDS:
            self._look_up(node)
            node.state = choose(node.state, self._view(node))

    def _look_up(self, node: Node) -> None:
        if not self.api_down[0] <= self.now < self.api_down[1]:
            shown = [n for n in self.nodes if n.starts_at + n.status_delay <= self.now]
            node.ring = ring_order(self.digest, node.name, (n.name for n in shown if not n.done))
            node.ready = reading_order(node.name, (n.name for n in shown if n.done))
            node.looked_up_at = self.now

    def _line_of(self, node: Node) -> tuple[str, str]:
        if node.follower is None or self.now > node.followed_at + 1:
            return "", ""
        return node.follower.node, node.follower.last

    def _view(self, node: Node) -> View:
        def see(name: str) -> Neighbour | None:
            node.asked.add(name)
            other = self._by_name[name]
            if not self._alive(other):
                return None
            state = other.state or RouteState(0)
            return Neighbour(
                name,
                other.place < node.place,
                other.held,
                other.held > node.held,
                state.head,
                state.sources.followed,
                *self._line_of(other),
                passed=tuple(state.passed),
                slow=state.slow,
            )

        return View(
            node=node.name,
            now=self.now,
            size_bytes=self.size,
            held_bytes=node.held,
            received_bytes=node.held,
            has_hub=True,
            ring=node.ring,
            ready=[name for name in node.ready if self._alive(self._by_name[name])],
            see=see,
            position=node.place,
            knows_ring=lambda: node.looked_up_at == self.now >= node.starts_at + PERIOD_SECONDS,
        )

    def _move(self, running: list[Node]) -> None:
        """Share each sender's link among its readers; a reader asks for what its link takes."""
        wanted: dict[str, list[tuple[float, Node]]] = defaultdict(list)
        furthest = {}
        for node in running:
            assert node.state
            both = (node.state.sources, node.state.trial)
            names = [name for each in both for name in (each.followed, *each.ready) if name]
            peers = (self._by_name[name] for name in names)
            has_new_bytes = {p.name: p.held - node.held for p in peers if self._alive(p)}
            if any(each.hub for each in both):
                has_new_bytes[HUB] = min(self.size - node.held, int(node.from_hub * TICK))
            has_new_bytes = {name: size for name, size in has_new_bytes.items() if size > 0}
            furthest[node.name] = max(has_new_bytes.values(), default=0)
            for name, offer in has_new_bytes.items():
                wanted[name].append((min(offer, node.down * TICK), node))
        sent: dict[str, dict[str, float]] = defaultdict(dict)
        for name, readers in wanted.items():
            left = (self.hub_rate if name == HUB else self._by_name[name].up) * TICK
            for place, (asked, node) in enumerate(sorted(readers, key=lambda pair: pair[0])):
                sent[node.name][name] = served = min(asked, left / (len(readers) - place))
                left -= served
        for name, downloads in sent.items():
            node, offered = self._by_name[name], sum(downloads.values())
            taken = int(min(offered, node.down * TICK, furthest[name]))
            self.hub_sent += downloads.get(HUB, 0) * taken / offered if taken else 0
            node.held += taken
            if node.held == self.size:
                node.done = True
