"""The Linux implementations of `ports.Clock`, `ports.Disk` and `ports.Mounts`.

Every OSError is converted to a `HostError`. The OSError remains the error's cause, so that a caller
can tell a full disk from a broken one. The clock, `usage` and the syncs also work on macOS.
"""

import errno
import fcntl
import os
import re
import select
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

from gpustack_delivery.errors import HostError
from gpustack_delivery.host import kernel
from gpustack_delivery.host.platforms import UNSUPPORTED, drop_from_page_cache
from gpustack_delivery.ports import FilesystemUsage, Mount

_ESCAPE: Final = re.compile(rb"\\([0-7]{3})")
_TABLE_READS: Final = 20
LOCK_TIMEOUT_SECONDS: Final = 2.0
_PIECE_BYTES: Final = 64 << 10


class SystemClock:
    """The machine's clocks."""

    def now(self) -> float:
        """Return seconds since the epoch, UTC."""
        return time.time()  # noqa: TID251 - this is the Clock

    def monotonic(self) -> float:
        """Return monotonic seconds."""
        return time.monotonic()

    def wait(self, condition: threading.Condition, seconds: float | None) -> None:
        """Wait on a condition the caller holds, at most `seconds` when given."""
        condition.wait(seconds)


class KernelDisk:
    """Usage, device numbers and fsync of real filesystems.

    Args:
        direct_writes: whether large files bypass the page cache, and others leave it once synced.
    """

    direct_writes = False

    def __init__(self, *, direct_writes: bool = False) -> None:
        self.direct_writes = direct_writes

    def usage(self, path: Path) -> FilesystemUsage:
        """Return the size and usage of a whole filesystem, whichever program's data is on it.

        Blocks that are reserved for root count as used.

        Rule: OP-CAP-01.
        """
        with _system_call("read the usage of the filesystem", path):
            facts = os.statvfs(path)
        total = facts.f_blocks * facts.f_frsize
        return FilesystemUsage(
            total_bytes=total, used_bytes=total - facts.f_bavail * facts.f_frsize
        )

    def device(self, path: Path) -> str:
        """Return `major:minor` of the filesystem that holds a path, as in the mount table.

        On filesystems with subvolumes, such as btrfs, `st_dev` differs from that number.
        """
        with _system_call("read the device of the filesystem", path):
            return _device_of(*_mount_of(path))

    def sync_file(self, path: Path) -> None:
        """Make a regular file's bytes, size and mode durable."""
        _sync(path, os.O_RDONLY | os.O_NOFOLLOW)
        if self.direct_writes:
            drop_from_page_cache(path)

    def sync_directory(self, path: Path) -> None:
        """Make a folder's entries durable."""
        _sync(path, os.O_RDONLY | os.O_DIRECTORY)


class KernelMounts:
    """The mount table of this process's mount namespace; changing it needs CAP_SYS_ADMIN.

    Args:
        table_file: the mountinfo file.
    """

    def __init__(self, table_file: Path = Path("/proc/self/mountinfo")) -> None:
        self._table_file = table_file
        self._lock = threading.Lock()
        self._parsed: dict[bytes, Mount] = {}  # most lines are unchanged between reads

    def table(self) -> tuple[Mount, ...]:
        """Return every live mount in mount order.

        Reading the mountinfo file takes several calls, and the result is inconsistent if a mount
        changes between them. The kernel signals such a change with POLLPRI, and the file is then
        read again.
        """
        with (
            self._serialized(),
            _system_call("read the mount table", self._table_file),
            self._table_file.open("rb", buffering=0) as file,
        ):
            changes = select.poll()
            changes.register(file, select.POLLPRI)
            for _ in range(_TABLE_READS):
                lines = b"".join(iter(partial(file.read, _PIECE_BYTES), b"")).splitlines()
                if not changes.poll(0):
                    known = self._parsed
                    parsed = {line: known.get(line) or _parse_line(line) for line in lines}
                    self._parsed = parsed
                    return tuple(parsed.values())
                file.seek(0)
        raise HostError("the mount table keeps changing while it is read; it will be read again")

    def mount_at(self, target: Path) -> Mount | None:
        """Return the topmost mount of a target; read the table only if there may be one."""
        try:
            if _mount_of(target, os.O_NOFOLLOW)[0] == _mount_of(target.parent)[0]:
                return None
        except (OSError, ValueError) as error:  # a failing filesystem may be mounted there
            if isinstance(error, FileNotFoundError) and error.filename == str(target):
                return None
        text = str(target)  # comparing paths is several times slower, and tables are long
        return next((one for one in reversed(self.table()) if str(one.target) == text), None)

    def is_shared(self, path: Path) -> bool:
        """Return whether mounts below a path propagate to other mount namespaces."""
        with _system_call("read the mount that holds the folder", path):
            fields = _mount_line(_mount_of(path)[0])
        return any(field.startswith(b"shared:") for field in fields[6:-4])

    def bind_read_only(self, source: Path, target: Path) -> None:
        """Bind-mount a folder read-only, nosuid and nodev. On failure nothing stays mounted.

        This makes a mounted tree read-only. The store sets the modes that let any user read it.

        Rule: NS-MNT-05.
        """
        with self._serialized(), _system_call("mount the model read-only", target):
            try:
                kernel.attach_read_only(source, target)
            except OSError as error:
                if error.errno != errno.ENOSYS:
                    raise
                kernel.attach_via_temporary_mount(source, target)
        if not _has_required_flags(target):
            self.unmount(target)
            raise HostError(
                "the kernel did not keep the mount read-only, so it was unmounted",
                detail=f"target={target}",
            )

    def unmount(self, target: Path) -> None:
        """Unmount the topmost mount of a target; do nothing if there is none."""
        with self._serialized(), _system_call("unmount the target", target):
            try:
                kernel.unmount(target)
            except OSError as error:
                if error.errno not in {errno.EINVAL, errno.ENOENT}:
                    raise

    @contextmanager
    def _serialized(self) -> Iterator[None]:
        """Serialize this process's mounts, unmounts and table reads, on a best-effort basis.

        Without the lock, eight concurrent mounts are enough to exhaust the retries of `table`. The
        lock guards no data, so a thread goes on without it after a timeout, in case the holder
        hangs on an unresponsive filesystem.
        """
        locked = self._lock.acquire(timeout=LOCK_TIMEOUT_SECONDS)
        try:
            yield
        finally:
            if locked:
                self._lock.release()


def _mount_of(path: Path, flags: int = 0) -> tuple[bytes, int]:
    """Return the mount ID and `st_dev` of a path."""
    descriptor = os.open(path, os.O_PATH | os.O_CLOEXEC | flags)
    try:
        number = os.fstat(descriptor).st_dev
        facts = Path(f"/proc/self/fdinfo/{descriptor}").read_bytes()
        return facts.rpartition(b"mnt_id:")[2].split()[0], number
    finally:
        os.close(descriptor)


def _mount_line(mount: bytes) -> list[bytes]:
    """Return the mountinfo fields of a mount ID, or an empty list."""
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        if line.startswith(mount + b" "):
            return line.split(b" ")
    return []


@lru_cache(16)  # mount IDs are reused, so `st_dev` is part of the key
def _device_of(mount: bytes, number: int) -> str:
    """Return `major:minor` of a mount ID, falling back to `st_dev`."""
    fields = _mount_line(mount)
    if fields:
        return fields[2].decode()
    return f"{os.major(number)}:{os.minor(number)}"


def _has_required_flags(target: Path) -> bool:
    """Return whether a mount is read-only, nosuid and nodev; False if statvfs fails."""
    required = os.ST_RDONLY | os.ST_NOSUID | os.ST_NODEV
    with suppress(OSError):
        return os.statvfs(target).f_flag & required == required
    return False


def _parse_line(line: bytes) -> Mount:
    """Parse the first six fields of a mountinfo line."""
    _, _, device, root, target, options = line.split(b" ")[:6]
    return Mount(
        target=Path(_unescape(target)),
        root=_unescape(root),
        device=device.decode(),
        read_only=b"ro" in options.split(b","),
    )


def _unescape(field: bytes) -> str:
    """Undo the kernel's octal escapes of space, tab, newline and backslash."""
    return os.fsdecode(_ESCAPE.sub(lambda found: bytes([int(found[1], 8)]), field))


def _sync(path: Path, flags: int) -> None:
    with _system_call("sync to disk", path):
        descriptor = os.open(path, flags | os.O_CLOEXEC)
        try:
            _flush_to_disk(descriptor)
        except OSError as error:
            # Some network and FUSE filesystems do not support fsync on a folder.
            unsupported = error.errno in {*UNSUPPORTED, errno.EINVAL}
            if not (unsupported and flags & os.O_DIRECTORY):
                raise
        finally:
            os.close(descriptor)


@contextmanager
def _system_call(doing: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        code = errno.errorcode.get(error.errno or 0, "unknown error")
        raise HostError(f"the node could not {doing}: {code}", detail=f"path={path}") from error


def _flush_to_disk(descriptor: int) -> None:
    """Make a file or a folder durable.

    On macOS, `fsync` leaves the data in the drive's cache, and only `F_FULLFSYNC` flushes that.
    Network filesystems reject it with various errors, and then `fsync` is all that they offer.

    Raises:
        OSError: the data may not be on the disk.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in {*UNSUPPORTED, errno.EINVAL, errno.ENOTTY}:
                raise
        else:
            return
    os.fsync(descriptor)
