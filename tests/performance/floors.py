"""The lower bound on a delivery's CPU time: hashing, receiving and writing, each on its own.

    python -m tests.performance.floors URL SIZE_BYTES FILE

Prints the sum in CPU seconds as JSON. URL must serve SIZE_BYTES over plain HTTP, and FILE must be
on the destination filesystem. The data is random, because zeros map to a single page that stays in
the CPU cache.
"""

import hashlib
import json
import os
import sys
import time
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

PIECE_BYTES: Final = 8 << 20


def hashing(piece: memoryview, size_bytes: int) -> None:
    """Hash `size_bytes` by repeating one buffer."""
    digest = hashlib.sha256()
    for at in range(0, size_bytes, PIECE_BYTES):
        digest.update(piece[: size_bytes - at])


def receiving(url: str, size_bytes: int) -> None:
    """Download and discard `size_bytes` from a URL, following redirects and reusing one buffer."""
    buffer = memoryview(bytearray(PIECE_BYTES))
    parts = urlsplit(url)
    connection = HTTPConnection(parts.hostname or "", parts.port)
    connection.request("GET", f"{parts.path}?{parts.query}")
    with connection.getresponse() as response:
        if response.status in {301, 302, 307}:
            return receiving(response.headers["Location"], size_bytes)
        while size_bytes:
            count = response.readinto(buffer)
            if not count:
                raise SystemExit(f"the server ended {size_bytes} bytes too early")
            size_bytes -= count
    connection.close()
    return None


def writing(piece: memoryview, file: Path, size_bytes: int) -> None:
    """Write `size_bytes` to a new file and fsync it."""
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    for at in range(0, size_bytes, PIECE_BYTES):
        os.pwrite(descriptor, piece[: size_bytes - at], at)
    os.fsync(descriptor)
    os.close(descriptor)
    file.unlink()


def cpu_seconds(work: Callable[[], None]) -> float:
    """Return the CPU time that some work takes."""
    started = time.process_time()
    work()
    return time.process_time() - started


if __name__ == "__main__":
    where, size, scratch = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
    random = memoryview(os.urandom(PIECE_BYTES))
    total = cpu_seconds(lambda: hashing(random, size))
    total += cpu_seconds(lambda: receiving(where, size))
    total += cpu_seconds(lambda: writing(random, scratch, size))
    sys.stdout.write(json.dumps(total) + "\n")
