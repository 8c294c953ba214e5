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

STALL_TIMEOUT_SECONDS: Final = 300.0
SLOWEST_BYTES_PER_SECOND: Final = 4 << 20
"""A slower download is not worth waiting for."""


@dataclass(frozen=True, slots=True)
class Peer:
    """A node whose plugin serves its trees, and the base URL it serves them at.

    `partial` is true if the peer is still downloading the requested tree.
    """

    node: str
    url: str
    partial: bool = False


@dataclass(frozen=True, slots=True)
class DownloadState:
    """The progress that a node reports for its download; unverified.

    Args:
        readable_bytes: what others can read of the tree, linked files included.
        requests: the file requests that it is serving.
        source: its predecessor in the chain, "" if it has none.
        restarts: how many corrupt files it has restarted.
        preparing: it is still listing or linking files, so `readable_bytes` may jump.
        at_hub: it is downloading from the hub.
    """

    readable_bytes: int
    requests: int = 0
    source: str = ""
    restarts: int = 0
    preparing: bool = False
    at_hub: bool = False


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
    """Return the peers that have the complete tree, in order of preference."""
    ready = (
        states.peers[node]
        for node, entry in states.entries.items()
        if entry.state is ModelState.READY and node in states.peers
    )
    return tuple(sorted(ready, key=lambda peer: _rank(own_node, peer.node)))


def fast_enough(ready: Sequence[Peer], rates: Mapping[Peer, float]) -> list[Peer]:
    """Return the peers with more than a third of the best rate, and those not measured yet.

    Below a third, waiting for a peer's segments costs more than it saves. If no peer sends
    anything, all are returned.
    """
    best = max((rates.get(peer, 0.0) for peer in ready), default=0.0)
    return [peer for peer in ready if peer not in rates or rates[peer] * 3 > best] or list(ready)


def node_to_wait_for(
    digest: str, own_node: str, states: PeerStates, *, has_listing: bool, stuck: Collection[str]
) -> str:
    """Return the node whose download to wait for, or "" to download from the hub.

    Args:
        has_listing: whether this node has its listing, e.g. after losing a peer mid-download.
        stuck: stalled nodes, which are ignored.
    """
    running = {
        node: entry
        for node, entry in states.entries.items()
        if entry.state is ModelState.DOWNLOADING and node in states.peers and node not in stuck
    }
    ahead = {node for node, entry in running.items() if entry.size_bytes}
    candidates = ahead | {own_node} if has_listing else ahead or {*running, own_node}
    first = min(candidates, key=lambda node: _rank(digest, node))
    return "" if first == own_node else first


def downloading(states: PeerStates) -> dict[str, Peer]:
    """Return the peers that report the tree as Downloading, by name."""
    return {
        node: states.peers[node]
        for node, entry in states.entries.items()
        if entry.state is ModelState.DOWNLOADING and node in states.peers
    }


def nearest_before(digest: str, own_node: str, nodes: Iterable[str], count: int) -> list[str]:
    """Return the `count` nodes before this one in the hash order, nearest first; wraps around."""
    descending = sorted(nodes, key=lambda node: _rank(digest, node), reverse=True)
    return sorted(descending, key=lambda node: not precedes(digest, node, own_node))[:count]


def precedes(digest: str, node: str, other: str) -> bool:
    """Return whether a node comes before another in the digest's hash order."""
    return _rank(digest, node) < _rank(digest, other)


def choose_downloading(
    digest: str,
    own_node: str,
    own_bytes: int,
    others: Mapping[str, DownloadState],
    *,
    at_hub: bool = False,
) -> str:
    """Return the node to read from while it downloads, "" if none is ahead of this one.

    That is the end of the chain: the node with the fewest readers, then the fewest bytes, then the
    nearest in the hash order.

    Args:
        own_bytes: the bytes of the tree that this node has.
        others: the nodes that can be read from.
        at_hub: whether this node already downloads from the hub.
    """
    usable = [
        node
        for node in nearest_before(digest, own_node, others, len(others))
        if others[node].readable_bytes >= own_bytes and not reads_from(node, own_node, others)
    ]
    ahead = [
        node
        for node in usable
        if others[node].readable_bytes > own_bytes or precedes(digest, node, own_node)
    ]
    if not ahead and not at_hub:  # a chain that already reads from the hub wins a tie
        heads = [node for node, state in others.items() if state.at_hub]
        ahead = [n for n in usable if any(n == h or reads_from(n, h, others) for h in heads)]
    readers = Counter(state.source for state in others.values())

    def load(node: str) -> tuple[int, int, int]:
        # Requests also reveal readers that were not queried.
        return readers[node], others[node].requests, others[node].readable_bytes

    return min(ahead, key=load, default="")


def must_query_all(
    digest: str, own_node: str, choice: str, queried: Mapping[str, DownloadState]
) -> bool:
    """Return whether a choice among the nearest nodes has to be repeated among all.

    A node with a reader is not the end of the chain, and one that is later in the hash order may
    read from this node through others. The hub is the obvious choice only while no node has data.
    """
    if not choice:
        return not queried or any(state.readable_bytes for state in queried.values())
    has_reader = queried[choice].requests > 0 or any(s.source == choice for s in queried.values())
    return has_reader or precedes(digest, own_node, choice)


def reads_from(node: str, source: str, states: Mapping[str, DownloadState]) -> bool:
    """Return whether a node gets its bytes from another, directly or through others."""
    seen: set[str] = set()
    while node in states and node not in seen:
        seen.add(node)
        node = states[node].source
        if node == source:
            return True
    return False


def stall_timeout_seconds(entry: ModelEntry) -> float:
    """Return how long to wait for a node whose status does not change.

    A status reports progress in steps of 5%, which take long for a large tree.
    """
    step_bytes = entry.size_bytes * PROGRESS_PERCENT / 100
    return max(STALL_TIMEOUT_SECONDS, step_bytes / SLOWEST_BYTES_PER_SECOND)


def _rank(salt: str, node: str) -> bytes:
    return hashlib.sha256(f"{salt} {node}".encode()).digest()


def _host(address: str) -> str:
    return f"[{address}]" if ":" in address else address
