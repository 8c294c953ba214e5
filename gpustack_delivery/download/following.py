"""Paces the requests for files that a peer is still downloading.

Such a peer announces a little more of every file in flight, ten times a second. One request for
each announcement passes the bytes on soonest, but that is wrong in two cases:

- With many files, the requests would occupy the interpreter. Those for a few new bytes, called
  *top-ups*, are therefore rationed, and the files take turns. The first downstream peer of a chain
  lags by half a round of turns. Later ones lag less, because they get fewer announcements.
- With few files, one connection may be slower than the peer's download. A node that has fallen
  behind therefore reads ahead. Otherwise it does not, because bytes that are read ahead cannot be
  passed on yet, which would add a delay at every node of a chain.

Nothing here locks or waits. The caller holds the scheduler's lock.
"""

from dataclasses import dataclass
from math import inf
from typing import Final

from gpustack_delivery.download.plan import FilePlan, SourceStats

TOP_UPS: Final = 8
WINDOW_SECONDS: Final = 0.1
"""Each window allows `TOP_UPS` small requests, which delays nothing with up to eight files."""
_TOP_UP_BUFFERS: Final = 4
"""A request that fills this many buffers is worth its cost, and is not rationed."""
_OVERDUE_SECONDS: Final = 1.5
"""No file waits longer for its turn. A node that leaves announced bytes alone looks stalled."""
_BEHIND_SECONDS: Final = 1.0
_LONGEST_BURST_SECONDS: Final = 6.0
CATCH_UP_SECONDS: Final = 0.25
"""The length of a request while a node is behind, and so the delay that reading ahead adds."""


@dataclass(slots=True)
class Ration:
    """A rate limit on *top-ups*, the small requests for bytes that a peer has just received."""

    left: int = TOP_UPS
    window_ends_at: float = -inf

    @property
    def is_used_up(self) -> bool:
        """Return whether further small requests must wait for the end of the time window."""
        return self.left <= 0

    def allows(self, plan: FilePlan, now: float) -> bool:
        """Return whether a small request for a file is within the rate limit, or is overdue."""
        overdue = now >= plan.asked_at + _OVERDUE_SECONDS
        return not self.is_used_up or now >= self.window_ends_at or overdue

    def spend(self, now: float) -> None:
        """Count one small request against the rate limit."""
        if now >= self.window_ends_at:
            self.left = TOP_UPS
            self.window_ends_at = now + WINDOW_SECONDS
        self.left -= 1


def is_growing(stats: SourceStats, plan: FilePlan) -> bool:
    """Return whether a source still lacks the end of a file."""
    return stats.available(plan.entry) < plan.entry.size_bytes


def is_top_up(stats: SourceStats, plan: FilePlan, buffer_bytes: int) -> bool:
    """Return whether a peer still downloads a file, and has only a few new bytes of it to offer."""
    return is_growing(stats, plan) and _unrequested(stats, plan) < _TOP_UP_BUFFERS * buffer_bytes


def is_behind(stats: SourceStats, plan: FilePlan, now: float) -> bool:
    """Return whether one connection cannot keep up with a file that a peer is still downloading.

    A peer that reads ahead announces its bytes in bursts. A connection that keeps up on average
    therefore gets more time, since further ones would only pass the bursts on to other peers.
    """
    since, offered_bytes = plan.first_offer or (now, 0)
    speed = stats.bytes_per_second
    keeps_up = stats.available(plan.entry) - offered_bytes <= speed * (now - since)
    seconds = _LONGEST_BURST_SECONDS if keeps_up else _BEHIND_SECONDS
    in_time_bytes = speed * seconds
    return is_growing(stats, plan) and 0 < in_time_bytes < _unrequested(stats, plan)


def _unrequested(stats: SourceStats, plan: FilePlan) -> int:
    return stats.available(plan.entry) - plan.gaps[0].start
