"""A lock that lets one `pull` at a time write to a folder, even across machines and users.

`flock` alone is not enough, because on some network mounts it does not reach other machines. The
lock is therefore a file, and the process that creates it with `O_EXCL` is the holder. The holder
writes its identity and a counter to the file every five seconds, keeps an `flock` on it, and
deletes it at the end.

A waiting process removes the file if the holder has died. It concludes that in two cases:

- The `flock` is free, and the holder's `flock` is known to be visible here, because both processes
  use the same mount or because the waiter has seen it held.
- The `flock` appears free or is unsupported, and the file has not changed for a minute.
"""

import fcntl
import os
import secrets
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

from gpustack_delivery.ports import Clock
from gpustack_delivery.store.files import set_mode
from gpustack_delivery.waiting import ClockEvent

LOCK: Final = ".pull-lock"
ABANDONED_SECONDS: Final = 60.0
_RENEW_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.25
_FLAGS: Final = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


@contextmanager
def lock_folder(folder: Path, clock: Clock, waiting: Callable[[], None] | None) -> Iterator[int]:
    """Hold a folder's lock. Yield the mode that the umask or the folder's ACL gives a new file.

    Args:
        waiting: is called repeatedly while another process holds the lock. If it is None, this
            function does not wait.

    Raises:
        OSError: the folder cannot be written. It is a BlockingIOError if the folder is locked and
            `waiting` is None.
    """
    with ExitStack() as held:
        directory = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        held.callback(os.close, directory)
        descriptor = _create(directory, clock, waiting)
        held.callback(_release, directory, descriptor)
        mode = stat.S_IMODE(os.fstat(descriptor).st_mode) & 0o666
        with suppress(OSError):
            set_mode(descriptor, 0o666)  # on NFS, locking a file requires permission to write it
        with suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        held.enter_context(_renewed(descriptor, clock))
        yield mode


def _create(folder: int, clock: Clock, waiting: Callable[[], None] | None) -> int:
    """Create the lock file once no live process holds it, and return its descriptor."""
    holder = _Holder(folder, clock)
    while True:
        with suppress(FileExistsError):
            return os.open(LOCK, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666, dir_fd=folder)
        if holder.remove_if_dead():
            continue
        if waiting is None:
            raise BlockingIOError
        waiting()
        ClockEvent(clock).wait(_POLL_SECONDS)


class _Holder:
    """A waiting process's observations of the lock file, from which it tells if the holder died."""

    def __init__(self, folder: int, clock: Clock) -> None:
        self._folder = folder
        self._clock = clock
        self._content = b""
        self._changed_at = clock.monotonic()
        self._seen_locked = b""

    def remove_if_dead(self) -> bool:
        """Remove the lock file if its holder has died, and return whether this call removed it."""
        try:
            descriptor = self._open()
        except FileNotFoundError:
            return False
        try:
            if not self._is_dead(descriptor) or not _is_first(descriptor):
                return False
            return _unlink(self._folder, descriptor)
        except FileNotFoundError:
            return False
        finally:
            os.close(descriptor)

    def _open(self) -> int:
        with suppress(PermissionError):
            return os.open(LOCK, os.O_RDWR | _FLAGS, dir_fd=self._folder)
        return os.open(LOCK, os.O_RDONLY | _FLAGS, dir_fd=self._folder)

    def _is_dead(self, descriptor: int) -> bool:
        content = b""
        now = self._clock.monotonic()
        with suppress(OSError):  # another machine has just deleted it
            content = os.read(descriptor, 256)
        if content != self._content:
            self._content = content
            self._changed_at = now
        holder = content.rpartition(b" ")[0]
        try:
            # The test uses a shared lock. With an exclusive one, waiters on the same machine would
            # mistake each other for the holder.
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            self._seen_locked = holder
            self._changed_at = now
            return False
        except OSError:
            holder = b""  # this filesystem has no locks
        same_mount = holder.partition(b" ")[0] == _mount_of(descriptor)
        lock_is_visible = holder != b"" and (same_mount or holder == self._seen_locked)
        return lock_is_visible or now - self._changed_at >= ABANDONED_SECONDS


@contextmanager
def _renewed(descriptor: int, clock: Clock) -> Iterator[None]:
    """Rewrite the lock file periodically on a thread, to show that its holder is alive."""
    ended = ClockEvent(clock)
    numbers = count()
    holder = b"%s %d" % (_mount_of(descriptor), secrets.randbits(64))

    def renew() -> None:
        with suppress(OSError):  # if the disk is full, the download reports it
            os.pwrite(descriptor, b"%s %d\n" % (holder, next(numbers)), 0)
            os.fsync(descriptor)  # otherwise NFS may not send the write to the server

    def keep() -> None:
        while not ended.wait(_RENEW_SECONDS):
            renew()

    renew()
    thread = threading.Thread(target=keep, name="pull-lock", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _is_first(descriptor: int) -> bool:
    """Try to `flock` a stale lock file, and return whether this waiter may remove it.

    If two waiters both removed it, the second could delete the new lock file of the first.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def _mount_of(descriptor: int) -> bytes:
    """Return the boot ID and a file's device. Processes with equal ones see each other's locks."""
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
        return b"%s/%d" % (boot, os.fstat(descriptor).st_dev)
    return secrets.token_hex().encode()


def _release(folder: int, descriptor: int) -> None:
    with suppress(OSError):  # if this fails, the next `pull` removes the stale file
        _unlink(folder, descriptor)
    with suppress(OSError):
        os.close(descriptor)


def _unlink(folder: int, descriptor: int) -> bool:
    """Remove the lock file and return True, unless its name now belongs to another file."""
    try:
        opened = os.fstat(descriptor)
    except OSError:  # on NFS, the handle of a deleted file is stale
        return False
    if not os.path.samestat(opened, os.stat(LOCK, dir_fd=folder)):
        return False
    os.unlink(LOCK, dir_fd=folder)
    return True
