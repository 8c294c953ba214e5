"""Gives each program its own files at fixed paths, as the volumes of a Pod would.

Programs must share the suite's mount namespace, because a mount that a plugin makes read-only would
stay writable in any other. Each fixed path is therefore a link through `/proc/self/fd` into a
folder that every program inherits under the same number, with other content for each of them.

The links are never written to the machine's own folders. In a private mount namespace, such a
folder is covered with a tmpfs that has the links and, as mounts, all that the folder had before.
"""

import ctypes
import fcntl
import os
import threading
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote

from emulator.mounts import enter_new_namespace

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TEMPORARY: Final = Path("/tmp")
"""Fixed paths below this folder go into the programs' TMPDIR, which stands for a Pod's /tmp."""

_LOWEST_DESCRIPTOR: Final = 200
"""The lowest file descriptor for a program's folder. Shell scripts use the low numbers."""
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MNT_DETACH: Final = 0x2
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True)
class ProgramFiles:
    """The folder with one program's files, and the descriptor by which the program inherits it."""

    folder: Path
    descriptor: int


def location(path: Path) -> tuple[Path, Path]:
    """Split a path into its deepest parent that exists, and the part below that parent."""
    real = path.parent.resolve() / path.name
    folder = next(parent for parent in real.parents if parent.is_dir())
    return folder, real.relative_to(folder)


class FixedPaths:
    """Symbolic links at fixed paths, which lead each program to its own files until `close`."""

    def __init__(self, paths: Collection[Path]) -> None:
        """Move the calling thread into a new mount namespace, and make the links there.

        Raises:
            OSError: without the right to mount.
        """
        enter_new_namespace()
        with Path(os.devnull).open("rb") as nothing:
            self._descriptor = fcntl.fcntl(nothing, fcntl.F_DUPFD_CLOEXEC, _LOWEST_DESCRIPTOR)
        self._lock = threading.Lock()
        self._temporary = [path for path in paths if path.is_relative_to(TEMPORARY)]
        links: dict[Path, dict[Path, str]] = {}
        for path in set(paths).difference(self._temporary):
            folder, rest = location(path)
            links.setdefault(folder, {})[rest] = self._destination(path)
        self._covered = sorted(links)
        for folder in self._covered:
            _cover(folder, links[folder])

    def close(self) -> None:
        """Unmount the tmpfs that hides each real folder, so that a report can be written there."""
        for folder in reversed(self._covered):
            _checked(_LIBC.umount2(os.fsencode(folder), _MNT_DETACH), str(folder))
        os.close(self._descriptor)

    def link_temporary(self, tmpdir: Path) -> None:
        """Create, in a program's TMPDIR, the symbolic links for the fixed paths below /tmp."""
        for path in self._temporary:
            _link(tmpdir / path.relative_to(TEMPORARY), self._destination(path))

    @contextmanager
    def showing(self, sources: Mapping[Path, Path], folder: Path) -> Iterator[ProgramFiles]:
        """Let a program that starts in this block find each source at its fixed path.

        Args:
            sources: the file or folder for each fixed path.
            folder: a new folder that lasts as long as the program.
        """
        for path, source in sources.items():
            _link(folder / _entry(path), str(source))
        with self._lock:
            self._point_descriptor(folder)
            try:
                yield ProgramFiles(folder, self._descriptor)
            finally:
                self._point_descriptor(Path(os.devnull))

    def _point_descriptor(self, path: Path) -> None:
        opened = os.open(path, os.O_RDONLY)
        os.dup2(opened, self._descriptor, inheritable=False)
        os.close(opened)

    def _destination(self, path: Path) -> str:
        return f"/proc/self/fd/{self._descriptor}/{_entry(path)}"


@contextmanager
def covered_file(path: Path, source: Path) -> Iterator[None]:
    """Show another file at a path, in the namespace of `FixedPaths`. Raises OSError."""
    _mount(source, path, _MS_BIND)
    try:
        yield
    finally:
        _checked(_LIBC.umount2(os.fsencode(path), _MNT_DETACH), str(path))


def _entry(path: Path) -> str:
    return quote(str(path), safe="")


def _link(path: Path, destination: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(destination)


def _cover(folder: Path, links: Mapping[Path, str]) -> None:
    """Mount a tmpfs over a folder, with the folder's old entries and these new symbolic links."""
    if folder == folder.parent:  # Paths ignore a mount on the root, and would reach the machine.
        raise OSError(f"the fixed path /{min(links)} needs its first folder: create it")
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    hidden = Path(f"/proc/self/fd/{descriptor}")  # This still leads to the machine's folder.
    try:
        _mount("tmpfs", folder, 0, filesystem=b"tmpfs")
        try:
            _fill(folder, hidden, links)
        except BaseException:
            _LIBC.umount2(os.fsencode(folder), _MNT_DETACH)
            raise
    finally:
        os.close(descriptor)


def _fill(cover: Path, hidden: Path, links: Mapping[Path, str]) -> None:
    cover.chmod(hidden.stat().st_mode)
    # The links come first, so that none is written through a mount into the machine's folders.
    for rest, destination in links.items():
        _link(cover / rest, destination)
    for entry in hidden.iterdir():
        if Path(entry.name) not in links:
            with suppress(FileNotFoundError):  # Another process has just removed it.
                _mirror(entry, cover / entry.name)


def _mirror(entry: Path, mirror: Path) -> None:
    if entry.is_symlink():
        mirror.symlink_to(entry.readlink())
        return
    if entry.is_dir():
        mirror.mkdir()
    else:
        mirror.touch()
    _mount(entry, mirror, _MS_BIND | _MS_REC)


def _mount(
    source: Path | str | None, target: Path, flags: int, filesystem: bytes | None = None
) -> None:
    named = None if source is None else os.fsencode(source)
    _checked(_LIBC.mount(named, os.fsencode(target), filesystem, flags, None), str(target))


def _checked(result: int, what: str) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), what)
