"""Runs the product's command with its sizes divided, and optionally on an emulated slow disk.

    python scaled.py DIVISOR DISK_BYTES_PER_SECOND gpustack-delivery model-manager ...

A disk rate of 0 is unlimited.
"""

import os
import sys
import threading
import time
from pathlib import Path
from typing import Any

from gpustack_delivery.__main__ import main as run
from gpustack_delivery.decisions.node import streams
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.store.workers import Workers


class _SlowDisk:
    """Lets each fsync wait until all that the process has written so far has passed at one rate."""

    def __init__(self, bytes_per_second: int) -> None:
        self._bytes_per_second = bytes_per_second
        self._fsync = os.fsync
        self._lock = threading.Lock()
        self._queued_bytes = _written_bytes()
        self._idle_at = 0.0

    def fsync(self, descriptor: int) -> None:
        with self._lock:
            now, written = time.monotonic(), _written_bytes()
            seconds = (written - self._queued_bytes) / self._bytes_per_second
            self._queued_bytes = written
            done_at = self._idle_at = max(self._idle_at, now) + seconds
        threading.Event().wait(done_at - now)
        self._fsync(descriptor)


def _written_bytes() -> int:
    counters = Path("/proc/self/io").read_text("ascii").split()
    return int(counters[counters.index("wchar:") + 1])


def main() -> int:
    """Divide the sizes of pieces, checkpoints and memory, and run the command."""
    divisor, disk_bytes_per_second = int(sys.argv[1]), int(sys.argv[2])
    for owner, name in (
        (Scheduler, "piece_bytes"),
        (Workers, "piece_bytes"),
        (Workers, "checkpoint_bytes"),
    ):
        defaults: Any = owner.__init__.__kwdefaults__
        defaults[name] //= divisor
    for name in ("MODEST_MEMORY_BYTES", "MODEST_BYTES_PER_SECOND"):
        setattr(streams, name, getattr(streams, name) // divisor)
    if disk_bytes_per_second:
        os.fsync = _SlowDisk(disk_bytes_per_second).fsync  # type: ignore[assignment]
    return run(sys.argv[4:])


if __name__ == "__main__":
    sys.exit(main())
