"""Describes the room that a refused download waits for, and what holds that room.

The texts reach the Pods of every tenant, so they give sizes and times, and name no model.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil
from typing import Final

from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.decisions.node.capacity import DiskUsage
from gpustack_delivery.decisions.node.reporting import (
    NEVER_FITS,
    RESERVED_PERCENT,
    format_size,
    other_data_note,
)

_IN_THE_POD: Final = "in the node's plugin Pod"


@dataclass(frozen=True, slots=True)
class Room:
    """The bytes and inodes that a download has yet to take.

    `size_bytes` is the whole model's size. It is 0 if the watermark is not why the download failed.
    """

    missing_bytes: int = 0
    inodes: int = 0
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Holders:
    """What a collection must keep in the cache.

    Args:
        resting: the end of its grace period and the size of each unused tree, the earliest first.
        downloads: how many other downloads and imports run.
        idle_bytes: the size of the other unfinished ones, which do not run.
    """

    resting: tuple[tuple[float, int], ...] = ()
    mounted_bytes: int = 0
    pinned_bytes: int = 0
    downloads: int = 0
    idle_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Shortage:
    """Why a download does not fit, even after a collection.

    Args:
        short_bytes: how much is still missing then; 0 or less if only inodes are.
    """

    room: Room
    holders: Holders
    short_bytes: int
    high_percent: int
    usage: DiskUsage
    stored_bytes: int

    @property
    def other_bytes(self) -> int:
        """Return how much of the filesystem's usage is not the cache's."""
        return max(self.usage.used_bytes - self.stored_bytes, 0)

    @property
    def never_fits(self) -> bool:
        """Say whether the model would not fit even if the cache were empty."""
        wanted = self.room.size_bytes + self.other_bytes
        return wanted * 100 > self.high_percent * self.usage.total_bytes

    @property
    def cause(self) -> object:
        """Return a value that changes with the cause, and not with every write to the disk."""
        return self.high_percent, self.usage.total_bytes, self.never_fits or self.holders

    def __str__(self) -> str:
        """Say what the download waits for, or which disk it would need."""
        room = self.room
        limit = f"{self.high_percent} percent of {format_size(self.usage.total_bytes)}"
        note = other_data_note(self.usage, self.stored_bytes)
        waits = ", or for ".join(_waits(self.holders, self.short_bytes))
        if self.never_fits:
            beside = " beside its other data" if note else ""
            waits = ""
            words = (
                f"{NEVER_FITS}{beside}: {format_size(room.size_bytes)} do not fit under {limit}, "
                f"and would need a disk of {format_size(self._disk_bytes(), round_up=True)}"
            )
        elif self.short_bytes > 0:
            words = f"{format_size(room.missing_bytes)} more do not fit under {limit}"
        else:
            words = f"the download needs {room.inodes} more inodes, and too few are free"
        return "; ".join(filter(None, (words, waits and f"it waits for {waits}", note)))

    def _disk_bytes(self) -> int:
        """Return the size of a disk that holds the model and the other data under the watermark.

        Some of that data may be what the filesystem reserves, which grows with the disk.
        """
        total = max(self.usage.total_bytes, 1)
        high = self.high_percent / 100
        reserved = min(self.other_bytes / total, RESERVED_PERCENT / 100, high / 2)
        fixed_bytes = self.room.size_bytes + self.other_bytes - reserved * total
        return ceil(fixed_bytes / (high - reserved))


def _waits(holders: Holders, short_bytes: int) -> Iterator[str]:
    """Yield each thing that holds room, and until when; only the first if that is enough."""
    resting_bytes = 0
    for number, (until, size_bytes) in enumerate(holders.resting, 1):
        resting_bytes += size_bytes
        is_enough = resting_bytes >= short_bytes
        if is_enough or number == len(holders.resting):
            yield (
                f"{format_size(resting_bytes)} of unused models, which are kept until "
                f"{format_time(ceil(until))}, ten minutes after their last use or pin, unless they "
                f"are removed with `gpustack-delivery gc --remove DIGEST` {_IN_THE_POD}"
            )
            if is_enough:
                return
    if holders.mounted_bytes:
        yield (
            f"{format_size(holders.mounted_bytes)} of models that Pods mount, which are kept until "
            "ten minutes after their last use"
        )
    if holders.pinned_bytes:
        yield (
            f"{format_size(holders.pinned_bytes)} of pinned models and only copies of imports, "
            "which are kept until ten minutes after they are released"
        )
    if holders.downloads:
        yield f"the end of running downloads or imports, of which there are {holders.downloads}"
    if holders.idle_bytes:
        yield (
            f"{format_size(holders.idle_bytes)} of unfinished downloads, which are kept for a day, "
            f"unless they are removed with `gpustack-delivery gc --remove-partials` {_IN_THE_POD}"
        )
