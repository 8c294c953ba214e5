"""Writes one incoming file: pieces arrive in any order, are appended in order, and are hashed.

A piece is a part of the file in a memory buffer. It waits until all earlier pieces have arrived, is
appended to the file, and is then hashed from the same buffer. Appending and hashing run
concurrently, so one piece is hashed while the next is written. Checkpoints are saved as a third
concurrent stage.

This module starts no threads. Each stage runs on at most one thread at a time: the method that
finds a stage idle marks it as running, and tells its caller to run it.

A checkpoint or a verified name is written only after `_sync`, which makes the content durable and
checks its length. The comparison of the hash with the manifest is left to `ingest`.
"""

import errno
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import HostError
from gpustack_delivery.host.hashing import Hasher
from gpustack_delivery.store.incoming.state import (
    Checkpoint,
    checkpoint_of,
    delete_try,
    write_checkpoint,
)
from gpustack_delivery.store.incoming.writer import AppendOnlyFile, WrongLengthError
from gpustack_delivery.store.workers import Workers

_QUEUED_PIECES: Final = 3
"""How many pieces of one file may wait for its hash before their reader waits too."""
_log: Final = logging.getLogger(__name__)


@dataclass(slots=True)
class Piece:
    """A buffer that a reader fills with a part of a file. The first `filled` bytes are valid."""

    view: memoryview
    filled: int = 0

    def fill(self, read_into: Callable[[memoryview], int]) -> bool:
        """Read until the piece is full. Return False if `read_into` reaches its end first."""
        while self.filled < len(self.view):
            count = read_into(self.view[self.filled :])
            if not count:
                return False
            self.filled += count
        return True


@dataclass(slots=True)
class _Held:
    """A piece that is not hashed yet.

    `queued` is true if the piece arrived in order, and so counts against the limit in `Buffers`.
    `in_use` is true while a thread writes or hashes it, when its buffer must not be released.
    """

    buffer: memoryview
    size_bytes: int
    queued: bool
    in_use: bool = False


class IncomingFile:
    """Writes, hashes and checkpoints one file. If the file is restarted, a new object takes over.

    The offsets always satisfy `_saved <= hashed_bytes <= _appended <= _received`. These are the
    last durable checkpoint, the bytes hashed, the bytes written, and the bytes that have arrived
    without a gap.

    `_lock` guards the pieces, the offsets other than `_saved`, the next checkpoint, `_accepted`,
    and the flags that mark a stage as running. It is never held during disk I/O or hashing.
    `_disk_lock` guards `_saved`, and serializes opening, syncing, renaming and deleting the file.
    If both are needed, `_disk_lock` is taken first. The hasher has no lock, because only the
    hashing stage uses it until the file is stopped.

    The methods that use the disk are thread-safe, and raise OSError or HostError.

    Args:
        grew: is called with every change of the file's disk usage, in bytes.
        resumed: the length of the content that is already on disk, and a hasher at that offset.
    """

    def __init__(
        self,
        entry: ManifestEntry,
        path: Path,
        workers: Workers,
        grew: Callable[[int], None],
        resumed: tuple[int, Hasher] | None = None,
    ) -> None:
        self.entry = entry
        self.path = path
        self._workers = workers
        self._grew = grew
        if resumed is None:
            self.hashed_bytes = 0
            self._hasher = workers.hashing.start(entry.algorithm, entry.size_bytes)
        else:
            self.hashed_bytes, self._hasher = resumed
        self._lock = threading.Lock()
        self._pieces: dict[int, _Held] = {}  # keyed by start offset
        self._received = self.hashed_bytes
        self._appended = self.hashed_bytes
        self._offered = self.hashed_bytes
        self._saved = self.hashed_bytes
        self._limit = entry.size_bytes  # pieces at or after this offset are dropped
        self._appending = False
        self._hashing = False
        self._saving = False
        self._newest: Checkpoint | None = None
        self._disk_lock = threading.Lock()
        self._file: AppendOnlyFile | None = None
        self._sync_failed = False
        self._wrong_length = False
        self._accepted = False
        self.spared = False
        """Whether the last checkpoint stays as it is, and outlasts a `discard`."""
        self.ended = False

    def hexdigest(self) -> str:
        """Return the file's hash. Call this only after all of its bytes are hashed."""
        return self._hasher.hexdigest()

    def is_ahead_of_hash(self, start: int) -> bool:
        """Return whether the piece at offset `start` comes next but the hash queue is full."""
        with self._lock:
            if start != self._received:
                return False
            earlier = [offset for offset in self._pieces if offset < start]
            return len(earlier) >= _QUEUED_PIECES

    def reserve(self, end: int) -> None:
        """Preallocate up to `end`, so that a full disk is noticed before the bytes are received."""
        if self.entry.size_bytes <= self._workers.piece_bytes:
            return
        file = self._opened()
        if file is not None:
            file.reserve(end, self.entry.size_bytes)

    def add(self, start: int, buffer: memoryview, size_bytes: int) -> bool:
        """Queue a received piece for writing; return True if the caller must run `append_next`.

        Raises:
            ValueError: the piece overlaps another piece.
        """
        end = start + size_bytes
        pieces = self._pieces
        with self._lock:
            if start >= self._limit:
                self._workers.buffers.give_back(buffer)
                return False
            overlaps = any(at < end and start < at + held.size_bytes for at, held in pieces.items())
            if start < self._received or overlaps:
                raise ValueError(f"bytes {start}-{end} of a file were handed in twice")
            pieces[start] = _Held(buffer, size_bytes, queued=start == self._received)
            if start == self._received:
                self._workers.buffers.note_queued()
            while self._received in pieces:
                self._received += pieces[self._received].size_bytes
            if self._appending or start != self._appended:
                return False
            self._appending = True
        return True

    def drop_early(self, start: int, end: int) -> bool:
        """Release the pieces of a range and return True, unless all earlier bytes have arrived."""
        with self._lock:
            if start <= self._received:
                return False
            for at in [at for at in self._pieces if start <= at < end]:
                self._release(at)
        return True

    def append_next(self) -> tuple[bool, bool]:
        """Append the next piece to the file.

        Returns:
            Whether the caller must call this method again, and whether it must start `hash_next`.
        """
        start = self._appended
        with self._using(start) as view:
            if view is None:
                return False, False
            file = self._opened()
            if file is None:
                return False, False
            with self._workers.pace.busy(len(view)):
                file.append(view)
        with self._lock:
            self._appended += len(view)
            self._appending = self._appended in self._pieces
            begins = not self._hashing
            self._hashing = True
            return self._appending, begins

    def hash_next(self) -> bool:
        """Hash the next piece in byte order, from its buffer and not from the disk.

        Rule: NS-DL-17.

        Returns:
            False if no piece is ready. The hashing stage then ends until `append_next` restarts it.
        """
        with self._lock:
            start = self.hashed_bytes
            if start == self._appended:
                self._hashing = False
                return False
        with self._using(start) as view:
            if view is None:
                return False
            self._hasher.update(view)
        with self._lock:
            self.hashed_bytes += len(view)
            self._release(start)
        return True

    def offer_checkpoint(self) -> bool:
        """Capture the hash state if a checkpoint is due; return True if `save` must be started.

        A checkpoint costs two fsyncs, so large files space them further apart, up to four times
        `checkpoint_bytes` (64 MiB). One is also due if the next piece could end beyond that limit.

        Rule: PS-CLI-02.
        """
        least = self._workers.checkpoint_bytes
        distance = self.hashed_bytes - self._offered
        at_limit = distance + self._workers.buffer_bytes > 4 * least
        due = at_limit or distance >= max(self.entry.size_bytes // 64, least)
        if self.spared or not due:
            return False
        state = self._hasher.save()
        if state is None:
            return False
        with self._lock:
            self._offered = self.hashed_bytes
            self._newest = Checkpoint(self.hashed_bytes, state)
            begins = not self._saving
            self._saving = True
        return begins

    def save(self) -> bool:
        """Write the newest captured checkpoint, skipping older ones; False if none is left."""
        with self._lock:
            checkpoint = self._newest
            self._newest = None
            self._saving = checkpoint is not None
        if checkpoint is None:
            return False
        with self._disk_lock:
            if not self.ended and self.hashed_bytes < self.entry.size_bytes:
                self._save(checkpoint)
        return True

    def accept(self) -> bool:
        """Protect a verified file from `discard`. Return False if it has already been discarded."""
        with self._lock:
            self._accepted = not self.ended
        return self._accepted

    def finish(self, stamp: Callable[[Path], None], verified: Path) -> None:
        """Set a verified file's mtime with `stamp`, sync it, rename it, and only then close it.

        The file stays open because Linux may forget the write error of a file that no process has
        open. This is the part of publication that syncs each downloaded file.

        Rule: NS-DL-19.
        """
        with self._disk_lock:
            stamp(self.path)
            self._sync()
            self.path.rename(verified)
            self._end()
            if self._saved:
                checkpoint_of(self.path).unlink(missing_ok=True)

    def stop(self) -> None:
        """Save a last checkpoint and close an unfinished file, so that a later attempt resumes it.

        This is how a canceled attempt keeps even a small part of a file. No thread may be writing
        or hashing the file. A failure is only logged, since the previous checkpoint stays valid.

        Rule: NS-DL-29.
        """
        try:
            with self._disk_lock:
                if not self.ended:
                    self._stop()
        except (OSError, HostError) as error:
            _log.warning("last checkpoint failed: path=%a error=%s", self.entry.path, error)

    def discard(self) -> bool:
        """Delete the file and return True, unless it is already verified, stopped or discarded."""
        with self._lock:
            if self.ended or self._accepted:
                return False
            self.ended = True
        with self._disk_lock:
            self._end()
            if not self.spared:
                self._delete()
        return True

    @contextmanager
    def _using(self, start: int) -> Iterator[memoryview | None]:
        """Yield a piece's bytes, or None if it was dropped. An error drops it and later pieces."""
        with self._lock:
            held = self._pieces.get(start)
            if held:
                held.in_use = True
        try:
            with self._noting_length():
                if held is None:
                    yield None
                else:
                    yield held.buffer[: held.size_bytes]
        except BaseException:
            self._drop_from(start)
            raise
        finally:
            with self._lock:
                if held:
                    held.in_use = False
                if start >= self._limit:
                    self._release(start)

    @contextmanager
    def _noting_length(self) -> Iterator[None]:
        try:
            yield
        except WrongLengthError:
            self._wrong_length = True
            raise

    def _drop_from(self, limit: int) -> None:
        """Release the pieces from offset `limit` on, since other downloads may need the buffers."""
        with self._lock:
            self._limit = min(self._limit, limit)
            for start, held in list(self._pieces.items()):
                if start >= limit and not held.in_use:
                    self._release(start)

    def _release(self, start: int) -> None:
        """Return a piece's buffer to the pool. The caller holds `_lock`."""
        held = self._pieces.pop(start, None)
        if held:
            self._workers.buffers.give_back(held.buffer, queued=held.queued)

    def _opened(self) -> AppendOnlyFile | None:
        """Return the file, opening it on first use; None if writing ended before it was opened."""
        if self._file is None:
            with self._disk_lock:
                if self._file is None and not self.ended:
                    large = self.entry.size_bytes > 2 * self._workers.piece_bytes
                    direct = large and self._workers.disk.direct_writes
                    self._file = AppendOnlyFile(
                        self.path, self._saved, direct=direct, grew=self._grew
                    )
        return self._file

    def _stop(self) -> None:
        """Truncate the file to its resumable part and checkpoint that, or else delete it."""
        kept = self.hashed_bytes
        if self._sync_failed or kept == self.entry.size_bytes:
            kept = self._saved
        try:
            if self._file is not None and not self._wrong_length:
                with self._noting_length():
                    # Truncate first, because on a full disk the checkpoint needs the space.
                    self._file.shorten(kept)
                if kept > self._saved:
                    state = self._hasher.save()
                    if state is not None:
                        self._save(Checkpoint(kept, state))
        finally:
            self._end()
            if self._wrong_length or not self._saved:
                self._delete()

    def _save(self, checkpoint: Checkpoint) -> None:
        """Sync the content and then write the checkpoint, which thus covers only durable bytes.

        This saves the hash state from which a later attempt resumes. The caller holds `_disk_lock`.

        Rule: NS-DL-18.
        """
        self._sync()
        with self._workers.pace.busy():
            write_checkpoint(self.path, self.entry, checkpoint, self._workers.disk)
        self._saved = checkpoint.offset

    def _sync(self) -> None:
        """Make what was appended durable, and check that all of it is there."""
        if self._sync_failed or self._wrong_length or self._file is None:
            # Linux reports a write error only once, so a second fsync would succeed although the
            # pages are lost.
            raise OSError(errno.EIO, "the file has failed before")
        self._sync_failed = True
        with self._workers.pace.busy():
            self._workers.disk.sync_file(self.path)
        with self._noting_length():
            self._file.check_length()
        self._sync_failed = False

    def _end(self) -> None:
        self.ended = True
        self._drop_from(0)
        if self._file is not None:
            self._file.close()

    def _delete(self) -> None:
        delete_try(self.path)
        freed_bytes = self._saved
        if self._file is not None:
            freed_bytes = self._file.close()
        self._grew(-freed_bytes)
