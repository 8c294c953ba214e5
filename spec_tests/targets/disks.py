"""A real tmpfs and the kernel's mount table, with the interfaces of the emulated ones.

Faults that cannot be injected into another process, such as a failing fsync, raise `Unsupported`.
"""

import os
import subprocess
from abc import ABC, abstractmethod
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NoReturn

from emulator.disk import EmulatedUsage
from emulator.mounts import Mount, NodeKernelMounts
from spec_tests.targets import Inapplicable

SIZE_BYTES: Final = 512 * 2**20
"""The size of a cache's filesystem: room for the largest model of the suite, twice."""


class ForeignDisk(ABC):
    """A real filesystem that holds the cache of another process."""

    cache_root: Any

    @abstractmethod
    def usage(self, path: Path) -> EmulatedUsage:
        """Return the usage of the filesystem that holds a path."""

    @abstractmethod
    def allocate(self, size_bytes: int) -> None:
        """Resize the ballast, a file beside the cache that fills the filesystem."""

    def fill(self, percent: float) -> None:
        """Resize a filler file so that `percent` of the filesystem is used.

        Raises ValueError if the cache alone takes more.
        """
        self.allocate(0)
        usage = self.usage(self.cache_root)
        wanted_bytes = round(usage.total_bytes * percent / 100) - usage.used_bytes
        if wanted_bytes < 0:
            raise ValueError(f"the cache takes more than {percent}% already")
        self.allocate(wanted_bytes)

    def fail(self, operation: str, error_number: int, **_: Any) -> NoReturn:
        raise Inapplicable(
            f"the suite cannot inject a disk error ({operation}) into another process"
        )

    @property
    def syncs(self) -> NoReturn:
        raise Inapplicable("the suite cannot observe the fsync calls of another process")


class ForeignMounts:
    """The mounts of another process, into which no fault can be injected."""

    @property
    def bind_read_only(self) -> Any:
        raise Inapplicable("the suite cannot delay a mount call in another process")

    def fail_next(self, error_number: int) -> NoReturn:
        raise Inapplicable("the suite cannot make a mount call fail in another process")


class Tmpfs(ForeignDisk):
    """A real tmpfs that holds one node's cache in its folder `cache`."""

    def __init__(self, root: Path) -> None:
        """Mount the tmpfs at `root`, which is created if necessary."""
        root.mkdir(exist_ok=True)
        self.cache_root = root / "cache"
        self._root = root
        self._ballast = root / "ballast"
        _run("mount", "-t", "tmpfs", "-o", f"size={SIZE_BYTES},mode=0755", "tmpfs", str(root))
        self.cache_root.mkdir()

    def close(self) -> None:
        """Unmount it."""
        _run("umount", "--lazy", str(self._root))

    def usage(self, path: Path) -> EmulatedUsage:
        """Return the usage of the filesystem that holds a path."""
        facts = os.statvfs(path)
        total_bytes = facts.f_blocks * facts.f_frsize
        return EmulatedUsage(total_bytes, total_bytes - facts.f_bavail * facts.f_frsize)

    def device(self, path: Path) -> str:
        """Return `major:minor` of the filesystem that holds a path."""
        number = path.stat().st_dev
        return f"{os.major(number)}:{os.minor(number)}"

    def allocate(self, size_bytes: int) -> None:
        """Resize the file that fills the tmpfs."""
        with self._ballast.open("wb") as ballast:
            if size_bytes:
                os.posix_fallocate(ballast.fileno(), 0, size_bytes)

    def resize(self, total_bytes: int) -> None:
        """Remount the tmpfs with another size, keeping its content."""
        _run("mount", "-o", f"remount,size={total_bytes}", str(self._root))

    def place(self, root: Path, device: str, total_bytes: int = SIZE_BYTES) -> None:
        """Resize the cache's filesystem, which is already a separate one.

        Raises:
            Unsupported: for any other folder.
        """
        if root != self.cache_root:
            raise Inapplicable("the suite cannot move this node's cache to another filesystem")
        self.resize(total_bytes)


class ProgramMounts(ForeignMounts, NodeKernelMounts):
    """The kernel's mounts below a node's folder, without the cache's own filesystem."""

    def __init__(self, root: Path, cache: Path) -> None:
        """Look at mounts below `root`; `cache` is where the cache's filesystem is mounted."""
        super().__init__(root)
        self._cache = cache.resolve()
        device = cache.stat().st_dev
        self._device = f"{os.major(device)}:{os.minor(device)}"

    def table(self) -> tuple[Mount, ...]:
        """Return the node's mounts in order, with absolute source paths for those of the cache."""
        return tuple(self._with_path(m) for m in super().table() if m.target != self._cache)

    def _with_path(self, mount: Mount) -> Mount:
        if mount.device != self._device:
            return mount
        return replace(mount, root=str(self._cache / mount.root.lstrip("/")))


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)  # noqa: S603 - mount and umount
