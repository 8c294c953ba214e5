"""Gives every client the same kind of free memory to write its files to.

A virtual machine may return free memory to its host after a second or two, and writing to such
memory takes several times as long. A client that starts right after another's files were deleted
would thus be faster than one that first has to load.
"""

import mmap
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_MARGIN_BYTES: Final = 256 << 20
_STRIDE_BYTES: Final = 256 << 10


def touch(size_bytes: int) -> None:
    """Allocate and free memory before a download, so that a VM's host has already provided it."""
    _allocate(size_bytes).close()


@contextmanager
def kept(size_bytes: int) -> Iterator[None]:
    """Provide memory like `touch`, and keep the host from taking it back during a long download.

    Linux returns only whole free blocks of 2 MiB, so a few pages of each block stay allocated.
    """
    with _allocate(size_bytes) as memory:
        for offset in range(mmap.PAGESIZE, len(memory), _STRIDE_BYTES):
            memory.madvise(mmap.MADV_DONTNEED, offset, _STRIDE_BYTES - mmap.PAGESIZE)
        yield


def _allocate(size_bytes: int) -> mmap.mmap:
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE
    return mmap.mmap(-1, size_bytes + _MARGIN_BYTES, flags=flags)
