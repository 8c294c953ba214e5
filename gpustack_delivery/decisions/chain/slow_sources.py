"""Says when a source counts as slow, and how long a slow or failed source is avoided.

A peer is found to be slow in four ways:

- A *late request* blocks a file's hash while another source in use is faster. The scheduler sees
  this in the speeds of single requests (`download.choosing`), and needs no cluster for it.
- A *bottleneck* limits everything that a node receives. A followed node sends the bytes that it has
  announced at full speed, however slowly it received them, so no request looks late. Only a speed
  probe of another source reveals a bottleneck (`speed_probes`).
- A helper is *in arrears* if it delivers its share more slowly than the root would (`shares`).
- A source *crawls* if it sends so little that it counts as broken (`stall_budget`).

The source is then avoided for a time, its *cooldown*. That time is fixed for a slow source. For a
failed peer, `peers.neighbours` doubles it with each failure.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final

FASTER: Final = 3
"""The speed-up that shows another source to be better. An equally fast one can give up to 2."""
CRAWL_BYTES_PER_SECOND: Final = 10e6
"""A speed so low that no healthy cluster network would explain it."""
LATE_COOLDOWN_SECONDS: Final = 15.0
"""How long a source that has held up a file's hashing gets only ranges that no other has."""
FAILED_COOLDOWN_SECONDS: Final = 60.0
"""How long all downloads of a node skip a failed peer: the minute of PS-CLI-01.

A helper that has failed gets no share for as long.
"""
BOTTLENECK_COOLDOWN_SECONDS: Final = 300.0
"""How long a node that slows its chain down is ignored, or stays at the end of the chain."""


def is_slow(speed: float, other_speed: float, factor: float = FASTER) -> bool:
    """Return whether `other_speed` is positive and at least `factor` times `speed`."""
    return other_speed > 0 and other_speed >= factor * speed


@dataclass(frozen=True)
class Cooldowns[Key: Hashable]:
    """The end of each source's cooldown. Immutable, so threads can read it without a lock.

    Iteration does not know the time, and includes cooldowns that have ended since the last `at` or
    `plus`.
    """

    until: Mapping[Key, float] = field(default_factory=dict)

    def __iter__(self) -> Iterator[Key]:
        return iter(self.until)

    def has(self, key: Key, now: float) -> bool:
        """Return whether a source is in a cooldown."""
        return now < self.until.get(key, -inf)

    def at(self, now: float) -> Cooldowns[Key]:
        """Return a copy without the cooldowns that have ended."""
        return Cooldowns({key: until for key, until in self.until.items() if until > now})

    def plus(self, keys: Iterable[Key], now: float, seconds: float) -> Cooldowns[Key]:
        """Return a copy with cooldowns for `keys`. An existing cooldown is never shortened."""
        kept = self.at(now).until
        return Cooldowns({**kept, **{key: max(now + seconds, kept.get(key, now)) for key in keys}})
