"""Describes the room that a refused download waits for, and what holds that room.

The texts reach the Pods of every tenant, so they give sizes and times, and name no model.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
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
BLOCKED: Final = "of models that only Pods mount which themselves wait for room"


@dataclass(frozen=True, slots=True)
class Room:
    """The bytes and inodes that a download has yet to take.

    `size_bytes` is the whole model's size. It is 0 if the watermark is not why the download failed.
    """

    missing_bytes: int = 0
    inodes: int = 0
    size_bytes: int = 0


@dataclass(frozen=True, slots=True, order=True)
class IdlePartial:
    """An unfinished download that does not run, and from when it gives way to another."""

    until: float
    size_bytes: int
    digest: str
    pinned: bool = False


@dataclass(frozen=True, slots=True)
class Holders:
    """What a collection must keep in the cache.

    Args:
        resting: the end of its grace period and the size of each unused tree, the earliest first.
        downloads: how many other downloads and imports run.
        idle: the other unfinished downloads, the earliest `until` first.
        import_bytes: the size of the interrupted imports.
        blocked_bytes: the size of the trees whose Pods all wait for room; not in `mounted_bytes`.
    """

    resting: tuple[tuple[float, int], ...] = ()
    mounted_bytes: int = 0
    pinned_bytes: int = 0
    downloads: int = 0
    idle: tuple[IdlePartial, ...] = ()
    import_bytes: int = 0
    blocked_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Survey:
    """One measurement of the disk, by which any number of downloads can be judged.

    Args:
        spare_bytes: what is left under the high watermark after a collection; may be negative.
        spare_inodes: the free inodes after a collection.
        pinned: the digests that the node pins.
        can_wait: whether whoever asks for room asks again later, as a download does.
    """

    usage: DiskUsage
    high_percent: int
    stored_bytes: int
    spare_bytes: int
    spare_inodes: float
    holders: Holders
    pinned: frozenset[str]
    now: float
    can_wait: bool = True

    def yielding(self, digest: str) -> list[IdlePartial]:
        """Return the partial downloads that give way to a digest; pinned ones only to a pinned."""
        return [one for one in self._rivals(digest) if one.until <= self.now]

    def _takes(self, digest: str, room: Room) -> list[IdlePartial]:
        """Return `yielding`, or none if the unused trees make the room when their grace ends."""
        resting_bytes = sum(size_bytes for _, size_bytes in self.holders.resting)
        soon_fits = room.missing_bytes <= self.spare_bytes + resting_bytes
        return [] if soon_fits and self.can_wait else self.yielding(digest)

    def sacrifices(self, digest: str, room: Room) -> Iterator[IdlePartial]:
        """Yield the partial downloads to remove for a download that fits only without them.

        Each is the smallest that is enough, or else the largest. Pinned ones come last.
        """
        short_bytes = room.missing_bytes - self.spare_bytes
        left = self._takes(digest, room)
        while left and short_bytes > 0:
            choices = [one for one in left if not one.pinned] or left
            choices.sort(key=lambda one: one.size_bytes)
            chosen = next((one for one in choices if one.size_bytes >= short_bytes), choices[-1])
            left.remove(chosen)
            short_bytes -= chosen.size_bytes
            yield chosen

    def shortage(self, digest: str, room: Room) -> Shortage | None:
        """Return why a download does not fit, or None if it does once all that may go is gone."""
        yielding_bytes = sum(one.size_bytes for one in self._takes(digest, room))
        short_bytes = room.missing_bytes - self.spare_bytes - yielding_bytes
        if short_bytes <= 0 and room.inodes <= self.spare_inodes:
            return None
        rivals = self._rivals(digest)
        pinned = (one for one in self.holders.idle if one.digest != digest and one not in rivals)
        holders = replace(
            self.holders,
            idle=tuple(one for one in rivals if one.until > self.now),
            pinned_bytes=self.holders.pinned_bytes + sum(one.size_bytes for one in pinned),
        )
        return Shortage(
            room, holders, short_bytes, self.high_percent, self.usage, self.stored_bytes
        )

    def _rivals(self, digest: str) -> list[IdlePartial]:
        others = (one for one in self.holders.idle if one.digest != digest)
        return [one for one in others if digest in self.pinned or not one.pinned]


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
        return self.describe(is_waiting=True)

    def describe(self, *, is_waiting: bool) -> str:
        """Say what holds the room, or which disk would be needed; an import does not wait."""
        room = self.room
        limit = f"{self.high_percent} percent of {format_size(self.usage.total_bytes)}"
        note = other_data_note(self.usage, self.stored_bytes)
        lead, joint = ("it waits for", ", or for ") if is_waiting else ("the cache has", ", and ")
        waits = joint.join(_waits(self.holders, self.short_bytes, is_waiting=is_waiting))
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
            words = f"it needs {room.inodes} more inodes, and too few are free"
        return "; ".join(filter(None, (words, waits and f"{lead} {waits}", note)))

    def _disk_bytes(self) -> int:
        """Return the size of a disk that holds the model and the other data under the watermark.

        Some of that data may be what the filesystem reserves, which grows with the disk.
        """
        total = max(self.usage.total_bytes, 1)
        high = self.high_percent / 100
        reserved = min(self.other_bytes / total, RESERVED_PERCENT / 100, high / 2)
        fixed_bytes = self.room.size_bytes + self.other_bytes - reserved * total
        return ceil(fixed_bytes / (high - reserved))


def _first_enough(kept: Sequence[tuple[float, int]], short_bytes: int) -> tuple[int, str]:
    """Return the size of the earliest entries that are enough, or of all, and when those end."""
    total_bytes = 0
    ends = ""
    for until, size_bytes in kept:
        total_bytes += size_bytes
        ends = format_time(ceil(until))
        if total_bytes >= short_bytes:
            break
    return total_bytes, ends


def _waits(holders: Holders, short_bytes: int, *, is_waiting: bool) -> Iterator[str]:
    """Yield each thing that holds room, and until when; only the first if that is enough."""
    if holders.resting:
        resting_bytes, until = _first_enough(holders.resting, short_bytes)
        yield (
            f"{format_size(resting_bytes)} of unused models, which are kept until {until}, ten "
            "minutes after their last use or pin, unless they are removed with "
            f"`gpustack-delivery gc --remove DIGEST` {_IN_THE_POD}"
        )
        if resting_bytes >= short_bytes:
            return
    if holders.blocked_bytes:
        yield (
            f"{format_size(holders.blocked_bytes)} {BLOCKED}, which are kept until such a Pod is "
            "moved or scaled down"
        )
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
        end = "the end of " if is_waiting else ""
        yield f"{end}running downloads or imports, of which there are {holders.downloads}"
    removed = f"they are removed with `gpustack-delivery gc --remove-partials` {_IN_THE_POD}"
    if holders.idle:
        idle = [(one.until, one.size_bytes) for one in holders.idle]
        idle_bytes, until = _first_enough(idle, short_bytes)
        yield (
            f"{format_size(idle_bytes)} of unfinished downloads, which are kept until {until} if "
            f"they do not go on, unless {removed}"
        )
    if holders.import_bytes:
        yield (
            f"{format_size(holders.import_bytes)} of interrupted imports, which are kept for a day "
            f"after they stopped, unless {removed}"
        )
