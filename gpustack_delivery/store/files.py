"""Filesystem helpers for the store: walking, creating and deleting folders, locks, and records.

The helpers do not recurse, so a model's folders may be nested to any depth, and they do not follow
a symlink when they walk a folder or read a record.

A record is a small JSON file that is replaced atomically, by writing a temporary file and renaming
it. `write_record` also syncs it. Mounting a cached tree uses only `write_unsynced`, because on a
journaling filesystem an fsync waits for the writes of running downloads.

A missing or malformed record is read as None, and the caller decides what that means. An I/O error
raises a HostError instead, so that a failing disk is never mistaken for a missing record.
"""

import errno
import fcntl
import hashlib
import logging
import os
import stat
import unicodedata
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import DiskError, FailureReason, HostError, as_host_error
from gpustack_delivery.host.paths import exists, is_dir, is_symlink, lexists
from gpustack_delivery.host.platforms import UNSUPPORTED
from gpustack_delivery.ports import Disk

FILE_MODE: Final = 0o644
FOLDER_MODE: Final = 0o755
"""The modes of a tree's files and folders, which are those that a hub's own client uses.

Some programs copy the modes along with the files. The write bits do no harm, because the mount is
read-only.
"""
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_NAME_BYTES: Final = 255
_PATH_BYTES: Final = 4096
_PATH_MARGIN_BYTES: Final = 448
"""How much longer a tree's paths may get in the trash or in a Hugging Face cache view."""
_ABSENT: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP})
_CHUNK_BYTES: Final = 64 << 10
_log = logging.getLogger(__name__)


def subfolders(parent: Path) -> list[Path]:
    """Return the subfolders of `parent`, sorted by name; none if `parent` is missing.

    Raises:
        HostError: the folder cannot be read.
    """
    return _children(parent, lambda entry: entry.is_dir(follow_symlinks=False))


def record_paths(parent: Path) -> list[Path]:
    """Return the JSON files in `parent`, sorted by name; none if `parent` is missing.

    Raises:
        HostError: the folder cannot be read.
    """
    return _children(parent, lambda entry: entry.name.endswith(".json"))


def _children(parent: Path, wanted: Callable[[os.DirEntry[str]], bool]) -> list[Path]:
    with as_host_error("the cache cannot be read"):
        try:
            with os.scandir(parent) as entries:
                return sorted(Path(entry.path) for entry in entries if wanted(entry))
        except FileNotFoundError:
            return []


def walk(top: Path, *, missing_ok: bool = False) -> Iterator[os.DirEntry[str]]:
    """Yield every entry below a folder, parents first.

    The caller may delete a yielded file or chmod a yielded folder.

    Args:
        missing_ok: whether a folder that has disappeared counts as empty.

    Raises:
        OSError: a folder cannot be read.
    """
    pending = [str(top)]
    while pending:
        try:
            with os.scandir(pending.pop()) as listing:
                entries = list(listing)
        except FileNotFoundError:
            if missing_ok:
                continue
            raise
        for entry in entries:
            yield entry
            if entry.is_dir(follow_symlinks=False):
                pending.append(entry.path)


def delete_tree(path: Path) -> None:
    """Delete a folder and everything below it, write-protected folders included.

    An entry that is already gone counts as deleted, because a collection and a request may delete
    the same folder in the trash at the same time.

    Raises:
        OSError: an entry could not be deleted. The remaining entries are left in place.
    """
    if is_symlink(path) or not is_dir(path):
        path.unlink(missing_ok=True)
        return
    folders = [path]
    with suppress(FileNotFoundError):
        set_mode(path, 0o700)
    for entry in walk(path, missing_ok=True):
        with suppress(FileNotFoundError):
            if entry.is_dir(follow_symlinks=False):
                folders.append(Path(entry.path))
                set_mode(folders[-1], 0o700)
            else:
                Path(entry.path).unlink()
    for folder in reversed(folders):
        with suppress(FileNotFoundError):
            folder.rmdir()


def try_delete_tree(path: Path) -> None:
    """Delete a folder if it exists; a failure is logged and left for later."""
    try:
        if exists(path):
            delete_tree(path)
    except OSError as error:
        _log.warning("cannot delete, will try again: path=%s error=%s", path, error)


def set_mode(file: Path | int, mode: int) -> None:
    """Set a file's mode. Do nothing on a filesystem that has no modes, such as FAT."""
    with if_supported():
        os.chmod(file, mode)  # noqa: PTH101 - takes a descriptor too


@contextmanager
def if_supported() -> Iterator[None]:
    """Suppress the errors by which a filesystem rejects a call as unsupported or not permitted."""
    try:
        yield
    except OSError as error:
        if error.errno not in {*UNSUPPORTED, errno.EPERM, errno.EACCES}:
            raise


def make_folders(path: Path) -> None:
    """Create a folder and its parents. `Path.mkdir` would recurse, which fails on deep paths.

    Raises:
        OSError: a filesystem call failed.
    """
    for folder in missing_folders(path):
        with suppress(FileExistsError):  # made by another thread
            folder.mkdir(FOLDER_MODE)
        _set_folder_mode(folder)


def folded(path: str) -> str:
    """Return a text that is equal for the paths that some filesystems take for one."""
    return unicodedata.normalize("NFD", path).casefold()


def missing_folders(path: Path) -> list[Path]:
    """Return those of a path and its parents that do not exist, parents first.

    Raises:
        OSError: a filesystem call failed.
    """
    missing = []
    while path != path.parent and not lexists(path):
        missing.append(path)
        path = path.parent
    return missing[::-1]


def ensure_folder(path: Path) -> None:
    """Make sure that a path is a writable folder, replacing a symlink or file that is there."""
    if is_symlink(path) or (exists(path) and not is_dir(path)):
        path.unlink()
    make_folders(path)
    _set_folder_mode(path)


def _set_folder_mode(folder: Path) -> None:
    """Set `FOLDER_MODE`, but keep a setgid bit, by which a shared folder passes on its group."""
    found = stat.S_IMODE(folder.stat().st_mode)
    if found & ~stat.S_ISGID != FOLDER_MODE:
        set_mode(folder, FOLDER_MODE | found & stat.S_ISGID)


def in_folders[T](path: Path, create: Callable[[], T]) -> T:
    """Call `create`. If the parent folders of `path` are missing, make them and call it again."""
    try:
        return create()
    except FileNotFoundError:
        make_folders(path.parent)
        return create()


def check_names(tree: Path, manifest: Manifest) -> None:
    """Raise a HostError if a file's path or name would be too long in a tree at this location."""
    stated = 0  # many FUSE mounts state no limit
    with if_supported():
        stated = os.pathconf(tree.parent, "PC_NAME_MAX")
    name_bytes = stated if stated > 0 else _NAME_BYTES
    path_bytes = _PATH_BYTES - len(bytes(tree)) - _PATH_MARGIN_BYTES
    for entry in manifest.entries:
        path = entry.path.encode()
        if len(path) > path_bytes or max(map(len, path.split(b"/"))) > name_bytes:
            message = "a file's path, or a name in it, is longer than the filesystem allows"
            raise HostError(message, detail=f"path={entry.path!r}")


def disk_error(error: OSError | HostError) -> DiskError:
    """Convert a filesystem error to the DiskError with which a download attempt fails."""
    cause = error if isinstance(error, OSError) else error.__cause__
    detail = getattr(error, "detail", "") or str(error)
    if not isinstance(cause, OSError):
        return DiskError(FailureReason.SOURCE_UNAVAILABLE, str(error), detail=detail)
    name = errno.errorcode.get(cause.errno or 0, "unknown error")
    if cause.errno in _FULL:
        message = f"the disk is full, in bytes or in inodes: {name}"
        return DiskError(FailureReason.INSUFFICIENT_CAPACITY, message, detail=detail)
    message = f"the node's disk failed: {name}"
    return DiskError(FailureReason.SOURCE_UNAVAILABLE, message, detail=detail)


@contextmanager
def as_disk_error() -> Iterator[None]:
    """Raise the errors of the filesystem as a DiskError."""
    try:
        yield
    except (OSError, HostError) as error:
        raise disk_error(error) from error


def record_name(target: str) -> str:
    """Return the name of the JSON file that describes a mount: the hash of its target path."""
    return hashlib.sha256(target.encode("utf-8", "surrogateescape")).hexdigest() + ".json"


def write_record(path: Path, record: Json, disk: Disk) -> None:
    """Write a JSON file atomically and durably.

    Raises:
        HostError: a filesystem call failed; the previous record is intact.
    """
    write_durably(path, msgspec.json.encode(record), disk)


def write_unsynced(path: Path, record: Json) -> None:
    """Write a JSON file atomically; it survives a kill, but a power loss may drop or damage it.

    Raises:
        HostError: a filesystem call failed; the previous record is intact.
    """
    temporary = path.with_name(path.name + ".tmp")
    with as_host_error("a record cannot be written"):
        write_new_file(temporary, msgspec.json.encode(record), 0o600)
        temporary.replace(path)


def write_durably(path: Path, content: bytes, disk: Disk, *, mode: int = 0o600) -> None:
    """Write a small file atomically and durably; see `write_record`."""
    temporary = path.with_name(path.name + ".tmp")
    with as_host_error("a record cannot be written"):
        write_new_file(temporary, content, mode)
        disk.sync_file(temporary)
        # A faulty filesystem can drop a write without an error. If an incomplete marker replaced
        # a complete one, its tree would be discarded.
        if temporary.lstat().st_size != len(content):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(temporary))
        temporary.replace(path)
        disk.sync_directory(path.parent)


def write_new_file(path: Path, content: bytes, mode: int) -> None:
    """Create a file, unlinking an existing one first so that no link's target is overwritten.

    Raises:
        OSError: a filesystem call failed.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    try:
        descriptor = os.open(path, flags, mode)
    except FileExistsError:
        path.unlink()
        descriptor = os.open(path, flags, mode)
    try:
        set_mode(descriptor, mode)
        while content:
            written = os.write(descriptor, content)
            content = content[written:]
    except OSError:
        with suppress(OSError):  # on a full disk, the incomplete file would waste an inode
            path.unlink()
        raise
    finally:
        os.close(descriptor)


def open_nofollow(path: Path) -> int:
    """Return a descriptor for reading, without following a symlink or blocking on a FIFO."""
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)


@contextmanager
def try_lock(path: Path, *, wait: bool = False) -> Iterator[None]:
    """Hold an exclusive `flock` on a folder. If it is locked, wait or raise BlockingIOError."""
    operation = fcntl.LOCK_EX
    if not wait:
        operation |= fcntl.LOCK_NB
    lock = open_nofollow(path)
    try:
        fcntl.flock(lock, operation)
        yield
    finally:
        os.close(lock)


@contextmanager
def shared_lock(path: Path) -> Iterator[None]:
    """Hold a shared `flock` on a folder, which makes `try_lock` fail in any process.

    Errors are ignored. On a filesystem without locks that is safe, because `try_lock` fails too.
    """
    descriptor = None
    with suppress(OSError):
        descriptor = open_nofollow(path)
        fcntl.flock(descriptor, fcntl.LOCK_SH)
    try:
        yield
    finally:
        if descriptor is not None:
            with suppress(OSError):  # Linux releases the descriptor even if close fails
                os.close(descriptor)


def content_of(path: Path) -> bytes:
    """Return a file's content, without following a symlink or blocking on a FIFO.

    Raises:
        OSError: the file cannot be read, or is a symlink.
    """
    descriptor = open_nofollow(path)
    try:
        chunks = []
        while chunk := os.read(descriptor, _CHUNK_BYTES):
            chunks.append(chunk)
        return b"".join(chunks)
    finally:
        os.close(descriptor)


def is_absent(error: OSError) -> bool:
    """Return whether an error means that there is no such file, as opposed to an I/O failure."""
    return error.errno in _ABSENT


def read_content(path: Path) -> bytes:
    """Return a small file's content, which is empty if there is no such file.

    Raises:
        HostError: the file cannot be read.
    """
    with as_host_error("a record cannot be read"):
        try:
            return content_of(path)
        except OSError as error:
            if not is_absent(error):
                raise
    return b""


def read_record(path: Path) -> Json | None:
    """Return the JSON object in a file, or None if the file is missing or holds none.

    Raises:
        HostError: the file cannot be read.
    """
    content = read_content(path)
    if not content:
        return None
    try:
        return msgspec.json.decode(content, type=Json)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        _log.warning("record ignored: path=%s error=%s", path, error)
        return None


def try_read_record(path: Path) -> Json | None:
    """Return the JSON object in a file, or None; an I/O error is logged instead of raised."""
    with log_host_error("record ignored"):
        return read_record(path)
    return None


def remove_record(path: Path) -> None:
    """Remove a JSON file, if it exists. A power loss may bring it back.

    Raises:
        HostError: a filesystem call failed.
    """
    with as_host_error("a record cannot be removed"):
        path.unlink(missing_ok=True)


@contextmanager
def log_host_error(message: str) -> Iterator[None]:
    """Log and suppress a HostError, for a step whose failure must not fail the caller."""
    try:
        yield
    except HostError as error:
        _log.error("%s: %s detail=%s", message, error, error.detail)
