"""Gives every client the same kind of free memory to write its files to.

A virtual machine may return free memory to its host after a second or two, and writing to such
memory takes several times as long. A client that starts right after another's files were deleted
would thus be faster than one that first has to load.
"""

from __future__ import annotations

import mmap
from typing import Final

_MARGIN_BYTES: Final = 256 << 20


def touch(size_bytes: int) -> None:
    """Allocate and free memory before a download, so that a VM's host has already provided it."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE
    mmap.mmap(-1, size_bytes + _MARGIN_BYTES, flags=flags).close()
