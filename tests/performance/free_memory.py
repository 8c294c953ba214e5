"""Gives every client the same kind of free memory to write its files to.

A virtual machine may return free memory to its host after a second or two, and writing to such
memory takes several times as long. A client that starts right after another's files were deleted
would thus be faster than one that first has to load.
"""

import mmap
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_MARGIN_BYTES: Final = 256 << 20
_STRIDE_BYTES: Final = 256 << 10
_RESET_PEAK: Final = "5"


def touch(size_bytes: int) -> None:
    """Allocate and free memory before a download, so that a VM's host has already provided it."""
    cores = os.process_cpu_count() or 1
    with ThreadPoolExecutor(cores) as threads:
        parts = list(threads.map(_allocate, [(size_bytes + _MARGIN_BYTES) // cores] * cores))
        list(threads.map(mmap.mmap.close, parts))
    Path("/proc/self/clear_refs").write_text(_RESET_PEAK, "ascii")


def peak_mib(pid: int) -> float:
    """Return a process's peak resident memory, since its latest call of `touch`, if any."""
    lines = Path(f"/proc/{pid}/status").read_text("ascii").splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM"))


@contextmanager
def kept(size_bytes: int) -> Iterator[None]:
    """Provide memory like `touch`, and keep the host from taking it back during a long download.

    Linux returns only whole free blocks of 2 MiB, so a few pages of each block stay allocated.
    """
    with _allocate(size_bytes + _MARGIN_BYTES) as memory:
        for offset in range(mmap.PAGESIZE, len(memory), _STRIDE_BYTES):
            memory.madvise(mmap.MADV_DONTNEED, offset, _STRIDE_BYTES - mmap.PAGESIZE)
        yield


def _allocate(size_bytes: int) -> mmap.mmap:
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE
    return mmap.mmap(-1, size_bytes, flags=flags)
