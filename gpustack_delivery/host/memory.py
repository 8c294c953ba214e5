"""The memory of the node, and the memory limit of the process's container."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

_UNLIMITED: Final = 1 << 60
"""cgroup v1 reports the absence of a limit as a number near 2**63."""


def node_memory_bytes() -> int:
    """Return the size of the machine's memory, whatever the container may use of it."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def memory_limit_bytes(root: Path = Path("/")) -> int | None:
    """Return the lowest limit of the process's cgroup and its parents; None if there is none."""
    limits = []
    for file in _limit_files(root):
        with suppress(OSError, ValueError):  # the file is missing, or contains "max"
            limits.append(int(file.read_text("ascii")))
    return min((limit for limit in limits if limit < _UNLIMITED), default=None)


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the files that may hold a memory limit, for cgroup v1 and v2.

    A privileged container sees the host's whole hierarchy, so the limit may be at any level.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text("utf-8", "replace").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, group = line.partition(":")[2].partition(":")
        if not controllers:  # cgroup v2
            folder = ""
            name = "memory.max"
        elif "memory" in controllers.split(","):
            folder = "memory"
            name = "memory.limit_in_bytes"
        else:
            continue
        own = PurePosixPath(group.lstrip("/"))
        for level in (own, *own.parents):
            yield root / "sys/fs/cgroup" / folder / level / name
