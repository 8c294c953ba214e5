"""Throughput of the resumable SHA-256, compared with hashlib."""

import hashlib
import time
from collections.abc import Callable
from typing import Final

from gpustack_delivery.host.hashing import Hashing
from tests.performance.bench import OURS, Bench
from tests.performance.rows import HASH, MeasuredRow

_SEGMENT: Final = 8 << 20
_SEGMENTS: Final = 128


def throughput(bench: Bench) -> list[MeasuredRow]:
    """Compare the speed of our resumable SHA-256 with hashlib's, on 1 GiB in 8 MiB updates."""
    hashing, segment = Hashing(), memoryview(bytearray(_SEGMENT))

    def seconds(update: Callable[[memoryview], None]) -> float:
        started = time.monotonic()
        for _ in range(_SEGMENTS):
            update(segment)
        return time.monotonic() - started

    sides = {
        OURS: lambda: seconds(hashing.start("sha256", 0).update),
        "hashlib": lambda: seconds(hashlib.sha256().update),
    }
    gib, times = _SEGMENTS * _SEGMENT / (1 << 30), bench.compare("hash", sides)
    return [HASH.compare(*([gib / each for each in times[side]] for side in sides))]
