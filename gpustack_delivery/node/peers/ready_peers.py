"""Which of the nodes that have the whole tree is read from: the first, or one that is much faster.

How fast a node sends shows only when it is read from. So where the rest would take minutes, another
one is tried for some seconds, and kept if it is twice as fast. That happens a few times at most,
and what came stays either way. The hub is not tried: it is to send one copy for all nodes.

`searching` uses it. Rules: PS-CLI-02.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

from gpustack_delivery.decisions.peering import Peer
from gpustack_delivery.errors import AttemptFault, FailureReason
from gpustack_delivery.node.peers.hub_turns import (
    MEASURED_SECONDS,
    MIN_REMAINING_TRIALS,
    TRIAL_SECONDS,
)
from gpustack_delivery.ports import Clock

TRIALS: Final = 3


class PeerTrial(AttemptFault):
    """The source is all right, and another one may be much faster, or was not."""


class ReadyPeers:
    """Decides for one attempt, which reads from one of them at a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._untried: list[Peer] = []
        self._tried: set[str] = set()
        self._kept = ""
        self._due = False
        self._to_beat: float | None = None
        self._began = 0.0
        self._received = 0

    def choose(self, ready: Sequence[Peer]) -> Peer | None:
        """Return the one to read from now, None if there is none.

        Args:
            ready: those that have not failed, the one to begin with first.
        """
        self._untried = [peer for peer in ready if peer.url not in self._tried]
        self._due = self._due and bool(self._untried)
        if self._due:
            return self._untried[0]
        return next((peer for peer in ready if peer.url == self._kept), next(iter(ready), None))

    def begins(self, peer: Peer) -> None:
        """Note that a peer is read from."""
        self._tried.add(peer.url)
        self._untried = [other for other in self._untried if other.url != peer.url]
        if not self._due:
            self._kept, self._to_beat = peer.url, None
        self._due = False
        self._measure()

    def received(self, size_bytes: int) -> None:
        """Count bytes that came from it; for any thread."""
        with self._lock:
            self._received += size_bytes

    def look(self, peer: Peer, missing_bytes: int) -> PeerTrial | None:
        """Return a reason to read from another one, None to stay.

        Args:
            peer: the one that is read from.
            missing_bytes: the rest of the tree.
        """
        seconds = self._clock.monotonic() - self._began
        rate = self._received / max(seconds, 1e-9)
        if self._to_beat is not None:
            if seconds < TRIAL_SECONDS:
                return None
            if rate < 2 * self._to_beat:
                return PeerTrial(FailureReason.SOURCE_UNAVAILABLE, "it is not much faster")
            self._kept, self._to_beat = peer.url, None
            self._measure()
            return None
        worth_it = missing_bytes > rate * TRIAL_SECONDS * MIN_REMAINING_TRIALS
        if seconds < MEASURED_SECONDS or not (worth_it and self._untried):
            return None
        if len(self._tried) > TRIALS:
            return None
        self._due, self._to_beat = True, rate
        return PeerTrial(FailureReason.SOURCE_UNAVAILABLE, "it is slow, and another may be faster")

    def _measure(self) -> None:
        with self._lock:
            self._began, self._received = self._clock.monotonic(), 0
