"""An append-only file, in which any bytes that the disk loses show up as a wrong length.

A download is not read back to verify it, so lost writes must be detected in another way. The file
only grows at its end, and preallocation does not change its length. The length on disk must
therefore equal the number of bytes appended, and that is checked before every append.

Buffered writes start writeback at once, so dirty pages do not accumulate, and the first Pod finds
the weights in the page cache. Direct writes (`O_DIRECT`) evict nothing from the page cache, but the
first Pod then reads from disk. They need whole, aligned pages, so the tail of a file and an
unaligned piece after a resume are always buffered. So is everything on a filesystem that rejects
`O_DIRECT`. The disk's `sync_file` then drops those pages.
"""

import errno
import fcntl
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from mmap import PAGESIZE
from pathlib import Path
from typing import Final

from gpustack_delivery.errors import HostError
from gpustack_delivery.host import kernel
from gpustack_delivery.host.platforms import O_DIRECT, UNSUPPORTED
from gpustack_delivery.store.files import FILE_MODE, if_supported, set_mode

EXTENT_BYTES: Final = 16 << 20
_UNSUPPORTED: Final = UNSUPPORTED | {errno.EINVAL}
# O_NONBLOCK: opening a FIFO would block.
_FLAGS: Final = os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


class WrongLengthError(HostError):
    """A file's length differs from the bytes written to it, so none of its content is trusted."""

    def __init__(self, path: Path, found: int, written: int) -> None:
        message = "the disk does not hold the bytes that were written to a file"
        super().__init__(message, detail=f"path={path} length={found} written={written}")


class AppendOnlyFile:
    """A file that is open for appending. Thread-safe. After `close`, the methods do nothing.

    `_lock` guards the descriptor, `_length` (the bytes written) and `_occupied` (the bytes written
    or preallocated). It is held during writes, so the descriptor is never closed under one. Every
    method except `close` may raise OSError or WrongLengthError.

    Args:
        length: the length of the existing file, or 0 to create the file.
        direct: whether whole pages bypass the page cache.
        grew: is called under `_lock` with every change of the file's disk usage, in bytes.
    """

    def __init__(
        self, path: Path, length: int, *, direct: bool, grew: Callable[[int], None]
    ) -> None:
        flags = _FLAGS
        if not length:
            flags |= os.O_CREAT | os.O_EXCL
        self._descriptor = os.open(path, flags, FILE_MODE)
        self._path = path
        self._direct = direct
        self._grew = grew
        self._lock = threading.Lock()
        self._length = length
        self._occupied = length
        self._reserves = True
        self._torn = False  # set if a failed write may have left bytes beyond `_length`
        try:
            set_mode(self._descriptor, FILE_MODE)
        except BaseException:
            self.close()
            raise

    def reserve(self, end: int, size_bytes: int) -> None:
        """Preallocate blocks up to offset `end`, in a file whose final size is `size_bytes`.

        Blocks are allocated `EXTENT_BYTES` at a time. One call for a whole large file would stall
        the download on filesystems that allocate slowly, and one call per piece would fragment the
        file.
        """
        if end <= self._occupied or not self._reserves:
            return
        with self._lock:
            while self._reserves and self._occupied < end and self._descriptor >= 0:
                extent = min(EXTENT_BYTES, size_bytes - self._occupied)
                try:
                    kernel.allocate(self._descriptor, self._occupied, extent)
                except OSError as error:
                    if error.errno not in _UNSUPPORTED:
                        raise
                    self._reserves = False
                else:
                    self._occupy(self._occupied + extent)

    def append(self, view: memoryview) -> None:
        """Append the bytes of a page-aligned buffer. After a failure, do not append again."""
        with self._lock:
            if self._descriptor < 0:
                return
            self._check_length()
            start = self._length
            self._torn = True
            try:
                if self._direct and not start % PAGESIZE:
                    self._write_direct(view[: len(view) - len(view) % PAGESIZE])
                buffered_from = self._length
                while rest := view[self._length - start :]:
                    self._write(rest)
            finally:
                self._occupy(max(self._occupied, self._length))
            self._torn = False
            descriptor = self._descriptor
            buffered = self._length - buffered_from
        if buffered:  # only a hint, so it does no harm if the file was closed meanwhile
            kernel.start_writeback(descriptor, buffered_from, buffered)

    def check_length(self) -> None:
        """Raise WrongLengthError unless the file's length on disk matches what was appended."""
        with self._lock:
            if self._descriptor >= 0:
                self._check_length()

    def shorten(self, length: int) -> None:
        """Truncate the file and free its preallocated blocks, after the last append."""
        with self._lock:
            if self._descriptor >= 0:
                self._check_length()
                length = min(length, self._length)
                with if_supported():
                    os.ftruncate(self._descriptor, length)
                    self._length = length
                    self._occupy(length)

    def close(self) -> int:
        """Close the file; return its disk usage."""
        with self._lock:
            if self._descriptor >= 0:
                # An error here can be ignored. An earlier fsync has reported any error in the
                # synced bytes, and nothing relies on the unsynced ones.
                with suppress(OSError):
                    os.close(self._descriptor)
            self._descriptor = -1
            return self._occupied

    def _check_length(self) -> None:
        found = os.fstat(self._descriptor).st_size
        if found < self._length or (found > self._length and not self._torn):
            raise WrongLengthError(self._path, found, self._length)

    def _occupy(self, size_bytes: int) -> None:
        grown = size_bytes - self._occupied
        if grown:
            self._occupied = size_bytes
            self._grew(grown)

    def _write(self, view: memoryview) -> None:
        count = os.write(self._descriptor, view)
        if not count:
            raise OSError(errno.EIO, "the disk takes no bytes")
        self._length += count

    def _write_direct(self, pages: memoryview) -> None:
        """Make one `O_DIRECT` write. The caller writes whatever remains through the page cache."""
        if not pages:
            return
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, _FLAGS | O_DIRECT)
            self._write(pages)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            self._direct = False  # the filesystem rejects the flag, or needs a larger alignment
        finally:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, _FLAGS)
