"""Measures how fast the cache's disk writes, and warns if it is too slow for a cache to help.

A model is synced to disk before it is mounted, so a cold start takes at least the model's size
divided by this rate.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Final

from gpustack_delivery.cli.doctor.finding import Notice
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
_EXAMPLE_BYTES: Final = 100 << 30


def slow_disk(what: str, *commands: Command) -> Notice:
    """Return the warning for a slow disk, with any `commands` that would measure it now."""
    remedy = (
        "put modelManager.rootPath on local NVMe, or prefetch the models (`Sizing` in "
        "docs/installing.md)"
    )
    if commands:
        remedy += "; to measure the disk now"
    return Notice(
        f"{what}; below {format_size(SLOW_BYTES_PER_SECOND)}/s, a first start is slower than an "
        "engine that streams its weights",
        remedy,
        *commands,
    )


def check_speed(cache: Path) -> str:
    """Measure how fast the cache's disk writes, and warn if it is slow.

    The test writes an unnamed temporary file, which cannot be left behind.
    """
    try:
        facts = os.statvfs(cache)
        # Use at most 5 % of the free space, so that the test is unlikely to trigger a collection or
        # to take space that a download needs.
        most = min(_MOST_BYTES, facts.f_bavail * facts.f_frsize // 20)
        if most < _FIRST_BYTES:
            return "not measured: the disk is full"
        rate = _write_rate(cache, most)
    except OSError as error:
        raise Notice(
            f"not measured: {error.strerror}", "see the line `cache`, or be root"
        ) from None
    minutes = _EXAMPLE_BYTES / rate / 60
    what = f"the cache's disk writes {format_size(rate)}/s, so 100 GiB take {minutes:.1f} minutes"
    if rate < SLOW_BYTES_PER_SECOND:
        raise slow_disk(what)
    return what


def _write_rate(folder: Path, most_bytes: int) -> int:
    """Return the highest rate, in bytes per second, among synced test writes of growing size.

    The test ends once a write takes a second, so that it does not keep a slow disk busy for long.
    """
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
    return max(round(best), 1)
