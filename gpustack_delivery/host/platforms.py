"""What differs between Linux and macOS for the commands that run on both.

`pull` uses the store's code on a laptop. Without Linux it only loses optimizations: preallocation,
early writeback, huge pages and direct I/O. It verifies and syncs the same bytes.
"""

import errno
import mmap
import os
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from gpustack_delivery.errors import ConfigurationError

IS_LINUX: Final = sys.platform == "linux"
O_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
"""The flag that bypasses the page cache, or no flag where there is none."""
UNSUPPORTED: Final = frozenset({errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS})
"""The errors of a call that a filesystem lacks. The first two are the same only on Linux."""


def require_posix() -> None:
    """Raise a ConfigurationError on a system such as Windows, where no command can be imported."""
    if find_spec("fcntl") is None:
        raise ConfigurationError("this command needs Linux or macOS: on Windows, run it in WSL")


def require_linux(what: str) -> None:
    """Raise a ConfigurationError unless this system is Linux."""
    if not IS_LINUX:
        raise ConfigurationError(f"{what} needs Linux: run it on a Linux machine or VM")


def usable_cpus() -> int:
    """Return the number of CPUs that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def drop_from_page_cache(path: Path) -> None:
    """Ask the kernel to free a file's cached pages. Those that are unsynced or mapped stay."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            try:
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            finally:
                os.close(descriptor)


def prefer_huge_pages(memory: mmap.mmap) -> None:
    """Ask for huge pages, if the kernel has them."""
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
