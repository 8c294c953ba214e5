"""Which nodes of a line leave their source when one of them is slow."""

from __future__ import annotations

from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from emulator.clock import ManualClock
from gpustack_delivery.decisions.peering import DownloadState, Peer
from gpustack_delivery.node.peers.source_monitor import COMPARED_BYTES, SlowSource, SourceMonitor

LINE = "abcdef"
SOURCES = {reader: source for source, reader in pairwise(LINE)}


def leaves(node: str, slow: str) -> bool:
    """Say whether a node leaves its source when some get a tenth of what the others do."""
    states: dict[str, DownloadState] = {}
    own: Any = SimpleNamespace()
    client: Any = SimpleNamespace(
        download_states=lambda peers, _: {peer.node: states[peer.node] for peer in peers}
    )
    others = [Peer(name, "") for name in LINE if name not in {node, SOURCES[node]}]
    monitor = SourceMonitor(client, ManualClock(), node, own, Peer(SOURCES[node], ""), others)
    for step in range(12):
        for name in LINE:
            held = step * COMPARED_BYTES // (10 if name in slow else 1)
            states[name] = DownloadState(held, source=SOURCES.get(name, ""))
        own.state = states[node]
        if isinstance(monitor.check("digest"), SlowSource):
            return True
    return False


@pytest.mark.parametrize(("slow", "leaving"), [("", ""), ("cdef", "cd"), ("bcdef", "c")])
def test_only_the_nodes_at_a_slow_link_leave(slow: str, leaving: str) -> None:
    """If those behind them left too, all would share the link of the last fast node."""
    assert "".join(node for node in SOURCES if leaves(node, slow)) == leaving
