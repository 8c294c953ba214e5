"""The order of the nodes in a chain, which each node computes by itself.

The nodes of one zone stand together, so that a tree crosses into each zone once. Within a zone they
are sorted by `rank`.

Nodes that use no zone stand last, and wait for any node of a lower rank. No node with a zone waits
for them in turn. So no two nodes wait for each other, even if only one of them knows the zones.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import NamedTuple

Zones = Mapping[str, str]
"""The zone of each node that has one."""


class Place(NamedTuple):
    """The key by which the nodes of a chain are sorted."""

    lacks_zone: bool
    zone_rank: bytes
    rank: bytes


def rank(digest: str, node: str) -> bytes:
    """Return the hash that orders the nodes downloading a digest; all releases must agree on it."""
    return hashlib.sha256(f"{digest} {node}".encode()).digest()


def place(digest: str, node: str, zone: str) -> Place:
    """Return a node's sort key among those downloading a digest; `zone` is "" if it has none."""
    return Place(not zone, rank(digest, zone), rank(digest, node))


def search_order(
    digest: str, own_node: str, nodes: Iterable[str], zones: Zones
) -> tuple[list[str], int]:
    """Return the other nodes as this node searches them for one to follow, and how many precede it.

    The nodes that precede it come first, the nearest first. The search then continues backwards
    from the end of the chain.
    """
    chain = sorted({own_node, *nodes}, key=lambda node: place(digest, node, zones.get(node, "")))
    position = chain.index(own_node)
    before = chain[:position]
    after = chain[position + 1 :]
    return [*reversed(before), *reversed(after)], position


def reading_order(own_node: str, nodes: Iterable[str], zones: Zones) -> list[str]:
    """Sort the nodes that have the whole tree in the order to read from, this node's zone first.

    The order differs for each reader, which spreads the load.
    """
    own_zone = zones.get(own_node)

    def key(node: str) -> tuple[bool, bytes]:
        is_far = own_zone is not None and zones.get(node) != own_zone
        return is_far, rank(own_node, node)

    return sorted((node for node in nodes if node != own_node), key=key)
