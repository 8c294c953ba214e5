"""Chooses the peers that a cold node reads from.

Ready peers come first, ordered by a hash of both node names, which spreads the load.

If peers are still downloading, the nodes form a chain ordered by a hash of digest and node name:
the first reads from the hub, each other from the one before it, so every link carries one copy. A
node that joins later or loses its source reads from one that is ahead of it, never from one of its
own readers. There is no election: stale statuses only cost extra requests to the hub.

Rules: PS-CLI-01, NS-REQ-05.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.decisions.reporting import PROGRESS_PERCENT
from gpustack_delivery.vocabulary.node_store import ModelEntry, ModelState
from gpustack_delivery.vocabulary.plugin_pods import PluginPod

PATIENCE_SECONDS: Final = 300.0
SLOWEST_BYTES_PER_SECOND: Final = 4 << 20
"""A download that is slower is not worth its waiting for."""


@dataclass(frozen=True, slots=True)
class Peer:
    """A node whose plugin serves its trees, and the base URL it serves them at.

    `partial` is true where the tree that is wanted is still being downloaded.
    """

    node: str
    url: str
    partial: bool = False


@dataclass(frozen=True, slots=True)
class DownloadState:
    """How far a node's download is, as it says itself.

    Args:
        readable_bytes: what others can read of the tree.
        requests: how many of them it answers now.
        source: the node that it reads from itself, "" for the hub.
        restarts: how many files it has begun anew, because what it had of them was wrong.
    """

    readable_bytes: int
    requests: int = 0
    source: str = ""
    restarts: int = 0


@dataclass(frozen=True, slots=True)
class PeerStates:
    """The other nodes whose plugins serve, and what each has of one digest."""

    peers: Mapping[str, Peer]
    entries: Mapping[str, ModelEntry]


def peers(own_node: str, pods: Iterable[PluginPod]) -> dict[str, Peer]:
    """Return the nodes that serve, by name: those whose Pod is ready and declares the port."""
    return {
        pod.node: Peer(pod.node, f"https://{_host(pod.address)}:{pod.peer_port}")
        for pod in pods
        if pod.ready and pod.address and pod.peer_port and pod.node not in {"", own_node}
    }


def holders(own_node: str, states: PeerStates) -> tuple[Peer, ...]:
    """Return the peers that hold the tree, the one to begin with first."""
    ready = (
        states.peers[node]
        for node, entry in states.entries.items()
        if entry.state is ModelState.READY and node in states.peers
    )
    return tuple(sorted(ready, key=lambda peer: _rank(own_node, peer.node)))


def fast_enough(ready: Sequence[Peer], rates: Mapping[Peer, float]) -> list[Peer]:
    """Return the peers with more than a third of the best rate, and those not measured yet.

    Below a third, waiting for a peer's segments costs more than they bring. If no peer sends
    anything, all are returned.
    """
    best = max((rates.get(peer, 0.0) for peer in ready), default=0.0)
    return [peer for peer in ready if peer not in rates or rates[peer] * 3 > best] or list(ready)


def awaited(
    digest: str, own_node: str, states: PeerStates, *, begun: bool, stuck: Collection[str]
) -> str:
    """Return the node whose copy is to be waited for, "" if this node is to ask the hub itself.

    Args:
        begun: whether this node has its listing, as one that lost a peer half way.
        stuck: nodes that are not waited for any more.
    """
    running = {
        node: entry
        for node, entry in states.entries.items()
        if entry.state is ModelState.DOWNLOADING and node in states.peers and node not in stuck
    }
    ahead = {node for node, entry in running.items() if entry.size_bytes}
    rivals = ahead | {own_node} if begun else ahead or {*running, own_node}
    first = min(rivals, key=lambda node: _rank(digest, node))
    return "" if first == own_node else first


def downloading(states: PeerStates) -> dict[str, Peer]:
    """Return the peers that say that they download the tree, by name."""
    return {
        node: states.peers[node]
        for node, entry in states.entries.items()
        if entry.state is ModelState.DOWNLOADING and node in states.peers
    }


def nearest_before(digest: str, own_node: str, nodes: Iterable[str], count: int) -> list[str]:
    """Return so many nodes, those first that stand just before this one in the digest's line."""
    own = _rank(digest, own_node)
    line = sorted(nodes, key=lambda node: _rank(digest, node), reverse=True)
    before = [node for node in line if _rank(digest, node) < own]
    return [*before, *line[: len(line) - len(before)]][:count]


def choose_downloading(
    digest: str, own_node: str, own_bytes: int, others: Mapping[str, DownloadState]
) -> str:
    """Return the node to read from while it downloads, "" if none is ahead of this one.

    That is the end of the line: of those with the fewest readers the one that has least, and among
    equals the last in the digest's order.

    Args:
        own_bytes: what this node has of the tree.
        others: the nodes that can be read from.
    """
    line = sorted([own_node, *others], key=lambda node: _rank(digest, node), reverse=True)
    before = line[line.index(own_node) + 1 :]
    ahead = [
        node
        for node in line
        if node != own_node
        and others[node].readable_bytes >= own_bytes + (node not in before)
        and not reads_from(node, own_node, others)
    ]
    readers = Counter(state.source for state in others.values())

    def load(node: str) -> tuple[int, int, int]:
        # Requests also tell of readers that were not asked.
        return readers[node], others[node].requests, others[node].readable_bytes

    return min(ahead, key=load, default="")


def reads_from(node: str, source: str, states: Mapping[str, DownloadState]) -> bool:
    """Say whether a node gets its bytes from another, directly or through others."""
    seen: set[str] = set()
    while node in states and node not in seen:
        seen.add(node)
        node = states[node].source
        if node == source:
            return True
    return False


def patience_seconds(entry: ModelEntry) -> float:
    """Return how long another node's entry may stand still before it is waited for no more.

    A status tells of progress in steps of 5% of the size, and a step of the largest trees takes
    longer than the whole download of another. A plugin that is at work ends a download that hangs.
    """
    step_bytes = entry.size_bytes * PROGRESS_PERCENT / 100
    return max(PATIENCE_SECONDS, step_bytes / SLOWEST_BYTES_PER_SECOND)


def _rank(salt: str, node: str) -> bytes:
    return hashlib.sha256(f"{salt} {node}".encode()).digest()


def _host(address: str) -> str:
    return f"[{address}]" if ":" in address else address
