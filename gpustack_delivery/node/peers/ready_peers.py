"""Which of the peers that have the whole tree a download reads from, several at once.

A file is hashed in order, so one slow peer would hold up the others: it is replaced. The hub is
never tried for speed, because it is to send one copy for all nodes.

Rules: PS-CLI-02.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from gpustack_delivery.decisions.peering import Peer, fast_enough
from gpustack_delivery.errors import AttemptFault, FailureReason
from gpustack_delivery.node.downloading import Mirror
from gpustack_delivery.ports import Clock

PEERS_AT_ONCE: Final = 4
CANDIDATES: Final = 8
"""Bounds how often a download changes its peers in a large cluster."""
BYTES_PER_PEER: Final = 16 << 20
"""Less is not worth another listing and connection."""
MEASURED_SECONDS: Final = 6.0


class ChangePeers(AttemptFault):
    """The download goes on with another choice of peers; this fault blames none of them."""


class ReadyPeers:
    """One attempt's choice. Used by one thread at a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._candidates: Sequence[Peer] = ()
        self._rates: dict[Peer, float] = {}
        self._measured_at = 0.0
        self._most = PEERS_AT_ONCE

    def first(self, ready: Sequence[Peer]) -> Peer | None:
        """Take the peers that are ready now, in order of preference; return the first to use."""
        self._candidates = ready[:CANDIDATES]
        return next(iter(fast_enough(self._candidates, self._rates)), None)

    def beside(self, first: Peer, missing_bytes: int) -> list[Peer]:
        """Return the peers to read from together with one."""
        others = [peer for peer in fast_enough(self._candidates, self._rates) if peer != first]
        return others[: min(self._most - 1, missing_bytes // BYTES_PER_PEER)]

    def use_one_at_a_time(self) -> None:
        """Stop mixing peers, so that the next wrong file shows which one sent it."""
        self._most = 1

    def start_measuring(self) -> None:
        """Begin a period over which speeds are compared."""
        self._measured_at = self._clock.monotonic()

    def check(self, mirrors: Mapping[Peer, Mirror]) -> ChangePeers | None:
        """Return a fault if a peer in use has become too slow."""
        if self._clock.monotonic() - self._measured_at < MEASURED_SECONDS:
            return None
        self.start_measuring()
        for peer, mirror in mirrors.items():
            if (rate := mirror.measure()) is not None:
                self._rates[peer] = rate
        if slow := mirrors.keys() - fast_enough(self._candidates, self._rates):
            nodes = ", ".join(sorted(peer.node for peer in slow))
            return ChangePeers(FailureReason.SOURCE_UNAVAILABLE, f"slower than others: {nodes}")
        return None
