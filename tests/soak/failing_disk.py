"""A disk that fails one chosen system call, and a cache whose work runs on the caller's thread."""

import errno
import fcntl
import os
import stat
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import HostError
from gpustack_delivery.host import kernel
from gpustack_delivery.host.linux import KernelDisk, SystemClock
from gpustack_delivery.store import workers
from gpustack_delivery.store.checks import comparing, tree_check
from gpustack_delivery.store.node_cache import NodeCache
from tests.unit.fakes import open_files
from tests.unit.store.ingesting import PIECE, attempt_at

_CREATES = ("ENOSPC", "EDQUOT", "EIO", "EROFS")
_LOOKS = ("EIO", "ESTALE", "ENOMEM")
FAILURES = {
    "os.open": (*_CREATES, "EMFILE", "EACCES"),
    "os.write": (*_CREATES, "EINVAL", "short", "torn", "lost"),
    "os.pwrite": (*_CREATES, "EINVAL", "short", "torn", "lost"),
    "os.fsync": ("EIO", "ENOSPC", "EINVAL", "zeroed", "shortened"),
    "os.close": ("EIO",),
    "os.ftruncate": ("EIO", "EOPNOTSUPP"),
    "os.truncate": ("EIO", "EOPNOTSUPP"),
    "os.rename": (*_CREATES, "done"),
    "os.replace": (*_CREATES, "done"),
    "os.link": ("EIO", "ENOSPC", "EMLINK", "EPERM", "EOPNOTSUPP"),
    "os.unlink": ("EIO", "EROFS", "done"),
    "os.mkdir": _CREATES,
    "os.rmdir": ("EIO", "EBUSY"),
    "os.chmod": ("EIO", "EPERM"),
    "os.utime": ("EIO", "EPERM", "EOPNOTSUPP"),
    **dict.fromkeys(("os.stat", "os.lstat", "os.fstat", "os.scandir", "os.listdir"), _LOOKS),
    **dict.fromkeys(("os.read", "os.pread", "os.statvfs", "os.pathconf"), ("EIO", "ENOSYS")),
    "comparing._read": ("EIO", "ESTALE"),
    "fcntl.fcntl": ("EINVAL",),
    "fcntl.flock": ("ENOLCK",),
    "kernel.allocate": (*_CREATES, "EOPNOTSUPP", "EINVAL", "done"),
    "kernel.reflink": ("EIO", "ENOSPC", "EXDEV"),
}
"""The ways in which each call can be made to fail: an errno name, or one of these behaviours.

    short      writes half of the bytes
    torn       writes half of the bytes, and fails
    lost       writes nothing, and reports success
    done       does its work, and fails
    zeroed     replaces the unsynced bytes with zeros, and fails
    shortened  loses the last byte, and reports success
"""
_MODULES = {"os": os, "fcntl": fcntl, "kernel": kernel, "comparing": comparing}


@dataclass(frozen=True)
class Injection:
    """Fails the n-th use of a system call and, if `lasting`, all later uses too."""

    call: str = ""
    position: int = 0
    failure: str = ""
    lasting: bool = False


class FailingDisk:
    """Counts this thread's filesystem calls, and fails those that an `Injection` selects."""

    def __init__(self, injection: Injection) -> None:
        self.counts: Counter[str] = Counter()
        self._injection = injection
        self._thread = threading.current_thread()
        self._inside = False
        self._synced: dict[int, int] = {}

    @contextmanager
    def installed(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            for call in FAILURES:
                module, name = call.split(".")
                real = self._fsync if name == "fsync" else getattr(_MODULES[module], name)
                patch.setattr(_MODULES[module], name, self._wrapped(call, real))
            yield

    def _wrapped(self, call, real):
        plan = self._injection

        def wrapped(*args, **kwargs):
            if self._inside or threading.current_thread() is not self._thread:
                return real(*args, **kwargs)
            self.counts[call] += 1
            behind = self.counts[call] - plan.position
            self._inside = True
            try:
                if call == plan.call and (behind == 0 or (behind > 0 and plan.lasting)):
                    return self._fail(lambda *given: real(*given, **kwargs), *args)
                return real(*args, **kwargs)
            finally:
                self._inside = False

        return wrapped

    def _fsync(self, descriptor):
        info = os.fstat(descriptor)
        self._synced[info.st_ino] = info.st_size

    def _fail(self, real, *args):
        failure = self._injection.failure
        first = args[0]
        if failure == "lost":
            return len(args[1])
        if failure in {"short", "torn"}:
            count = real(first, args[1][: (len(args[1]) + 1) // 2], *args[2:])
            if failure == "short":
                return count
        elif failure in {"zeroed", "shortened"} and stat.S_ISREG(os.fstat(first).st_mode):
            info = os.fstat(first)
            path = f"/proc/self/fd/{first}"
            synced = self._synced.get(info.st_ino, 0)
            if failure == "shortened":
                return os.truncate(path, max(info.st_size - 1, 0))
            os.truncate(path, min(synced, info.st_size))
            os.truncate(path, info.st_size)
            os.utime(path, ns=(info.st_atime_ns, info.st_mtime_ns))
        elif failure == "done" or self._injection.call == "os.close":
            real(*args)
        number = getattr(errno, failure, errno.EIO)
        raise OSError(number, os.strerror(number))


@contextmanager
def attempt_in(cache, manifest):
    with attempt_at(cache.partials, manifest) as ingest:
        yield ingest
        if ingest.complete():
            cache.trees.publish(ingest.seal(published_at=0))


def _no_thread(_):
    raise HostError("the store's tasks run on their caller's thread")


@contextmanager
def empty_cache() -> Iterator[NodeCache]:
    with tempfile.TemporaryDirectory() as top, pytest.MonkeyPatch.context() as patch:
        patch.setattr(workers, "start", _no_thread)
        patch.setattr(tree_check, "HASHERS", 1)
        patch.setattr(os, "fsync", lambda _: None)
        cache = NodeCache(Path(top, "cache"), Mock(), KernelDisk(), SystemClock())
        cache.workers.piece_bytes = PIECE
        cache.workers.checkpoint_bytes = 2 * PIECE
        cache.root.path.mkdir()
        cache.open()
        try:
            yield cache
        finally:
            cache.root.close()
        assert not [path for path in open_files().values() if top in path], "a file is left open"
