"""Measures how fast the cache's disk writes, and warns if it is too slow for a cache to help.

A model is synced to disk before it is mounted, so a cold start takes at least the model's size
divided by this rate.
"""

import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from gpustack_delivery.cli.doctor.finding import NoticeError
from gpustack_delivery.cli.shell import Command
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.host.linux import SystemClock

SLOW_BYTES_PER_SECOND: Final = 400 << 20
"""Less than half the rate at which an inference engine streams weights from object storage.

The boot disk of a cloud machine is usually slower than this.
"""
_FIRST_BYTES: Final = 4 << 20
_MOST_BYTES: Final = 256 << 20
_LONG_ENOUGH_SECONDS: Final = 1.0
_CLEARLY_FASTER: Final = 1.5
_EXAMPLE_BYTES: Final = 100 << 30


def slow_disk(what: str, *commands: Command, where: str = "on local NVMe") -> NoticeError:
    """Return the warning for a slow disk, with any `commands` that would measure it now."""
    remedy = f"put modelManager.rootPath {where}, or prefetch the models (docs/installing.md)"
    return NoticeError(
        f"{what}; below {format_size(SLOW_BYTES_PER_SECOND)}/s, a first start is slower than an "
        "engine that streams its weights",
        f"{remedy}; to measure the disk now" if commands else remedy,
        *commands,
    )


def check_speed(cache: Path, kubelet: Path) -> str:
    """Measure the cache's disk, and kubelet's if that is another; warn if the cache's is slow."""
    try:
        rate = _write_rate(cache)
    except OSError as error:
        raise NoticeError(
            f"not measured: {error.strerror}", "see the line `cache`, or be root"
        ) from None
    if not rate:
        return "not measured: the disk is full"
    minutes = _EXAMPLE_BYTES / rate / 60
    what = f"the cache's disk writes {format_size(rate)}/s, so 100 GiB take {minutes:.1f} minutes"
    where = "on local NVMe"
    with suppress(OSError):  # the line `kubelet directory` reports that
        other = _write_rate(kubelet) if kubelet.stat().st_dev != cache.stat().st_dev else 0
        if other > _CLEARLY_FASTER * rate:
            what += f", but kubelet's directory is on a disk that writes {format_size(other)}/s"
            free = format_size(_free_bytes(kubelet))
            where = f"at {kubelet / 'models'} if your models fit in its {free} of free space"
            where += " (the cache starts empty there; for only some nodes, see docs/pools.md)"
    if rate < SLOW_BYTES_PER_SECOND:
        raise slow_disk(what, where=where)
    return what


def _free_bytes(folder: Path) -> int:
    facts = os.statvfs(folder)
    return facts.f_bavail * facts.f_frsize


def _write_rate(folder: Path) -> int:
    """Return the best bytes per second among synced writes of growing size; 0 on a full disk.

    They go to unnamed files, which cannot be left behind. The test ends once a write takes a
    second, and uses at most 5 % of the free space, so that it hardly disturbs the disk's users.
    """
    most_bytes = min(_MOST_BYTES, _free_bytes(folder) // 20)
    block = os.urandom(_FIRST_BYTES)  # zeros might be compressed
    clock = SystemClock()
    best = 0.0
    blocks = 1
    seconds = 0.0
    while blocks * len(block) <= most_bytes and seconds < _LONG_ENOUGH_SECONDS:
        with tempfile.TemporaryFile(dir=folder) as file:
            began = clock.monotonic()
            for _ in range(blocks):
                file.write(block)
            file.flush()
            os.fsync(file.fileno())
            seconds = clock.monotonic() - began
        best = max(best, blocks * len(block) / seconds)
        blocks *= 4
    return round(best)
