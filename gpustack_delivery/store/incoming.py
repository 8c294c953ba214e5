"""One file while it arrives: its pieces on their way to the hash, and its bytes on the disk.

A checkpoint is the file's synced length and the state of its hash there. It is written after the
content is synced; a missing or damaged one only costs a new download. Nothing here knows of
digests: `ingest` compares the hash and decides where the file goes.

Rules: NS-DL-17, NS-DL-18.
"""

from __future__ import annotations

import errno
import hashlib
import json
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gpustack_delivery.errors import HostFault
from gpustack_delivery.host.hashing import Hasher, HashState
from gpustack_delivery.ports import Disk
from gpustack_delivery.store.files import FILE_MODE, content_of, write_new_file
from gpustack_delivery.store.workers import Workers
from gpustack_delivery.store.writer import FileWriter
from gpustack_delivery.vocabulary.manifest import ManifestEntry

_QUEUED_PIECES: Final = 3
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The first `offset` bytes of a file, and the hash state after them."""

    offset: int
    state: HashState


@dataclass(slots=True)
class Piece:
    """Memory that is lent for a part of a file; its first `filled` bytes count."""

    view: memoryview
    filled: int = 0

    def fill(self, read_into: Callable[[memoryview], int]) -> bool:
        """Read until the piece is full; False if the reader returns 0 before."""
        while self.filled < len(self.view):
            if not (count := read_into(self.view[self.filled :])):
                return False
            self.filled += count
        return True


class IncomingFile:
    """One try at a file; when the file begins again, another object takes over.

    The methods that use the disk are thread-safe, and raise OSError or HostFault.

    Args:
        paths: of the content and of its checkpoint.
        resumed: the length of the content that is there, and its hash.
        grew: is called with every change of its disk usage.
    """

    def __init__(
        self,
        entry: ManifestEntry,
        paths: tuple[Path, Path],
        workers: Workers,
        grew: Callable[[int], None],
        resumed: tuple[int, Hasher] | None = None,
    ) -> None:
        self.entry = entry
        self.path, self._record = paths
        self._workers = workers
        self._grew = grew
        self._hashed, self._hasher = resumed or (
            0,
            workers.hashing.start(entry.algorithm, entry.size_bytes),
        )
        self._lock = threading.Lock()  # for the pieces; never held across a system call
        self._claimed: dict[int, int] = {}  # start and end of each piece that is not hashed yet
        self._written: dict[int, memoryview] = {}  # their buffers, once they are on the disk
        self._hashing = False
        self._newest: Checkpoint | None = None
        self._saving = False
        self._offered = self._saved = self._hashed
        self._disk_lock = threading.Lock()
        self._writer: FileWriter | None = None
        self._sync_failed = False
        self._accepted = False
        self.ended = False

    @property
    def hashed_bytes(self) -> int:
        """Return the length of what has been hashed."""
        return self._hashed

    def hexdigest(self) -> str:
        """Return the hash of a file that is whole."""
        return self._hasher.hexdigest()

    def is_ahead_of_hash(self, start: int) -> bool:
        """Say whether a piece would only lengthen the queue of those that are ready to hash."""
        with self._lock:
            end, count = self._hashed, 0
            while end in self._claimed:
                end, count = self._claimed[end], count + 1
        return end == start and count >= _QUEUED_PIECES

    def preallocate(self, end: int) -> None:
        """Make room on the disk, so that no request is sent for bytes that cannot be kept."""
        if writer := self._opened():
            writer.preallocate(end, self.entry.size_bytes)

    def write(self, start: int, buffer: memoryview, size_bytes: int) -> bool:
        """Write a piece and keep its buffer; True if the caller must now have `hash_next` called.

        Raises:
            ValueError: it overlaps another, so the disk might hold other bytes than the hash saw.
        """
        end = start + size_bytes
        with self._lock:
            if start < self._hashed or any(s < end and start < e for s, e in self._claimed.items()):
                raise ValueError(f"bytes {start}-{end} of a file were handed in twice")
            self._claimed[start] = end
        if writer := self._opened():
            writer.write(buffer[:size_bytes], start)
        with self._lock:
            self._written[start] = buffer
            begins = not self._hashing and start == self._hashed
            self._hashing |= begins
        return begins

    def hash_next(self) -> bool:
        """Hash the next piece in order; False, and nothing more is due, if it is not there."""
        with self._lock:
            start = self._hashed
            buffer = None if self.ended else self._written.pop(start, None)
            if buffer is None:
                self._hashing = False
                return False
            end = self._claimed[start]
        self._hasher.update(buffer[: end - start])
        self._workers.return_buffer(buffer)
        with self._lock:
            self._hashed = self._claimed.pop(start)
        return True

    def offer_checkpoint(self) -> bool:
        """Note the hash's state if a checkpoint is due; True if `save` must now be called."""
        least = self._workers.checkpoint_bytes  # each costs two fsyncs, so large files get fewer
        due = self._hashed - self._offered >= min(
            max(self.entry.size_bytes // 64, least), 8 * least
        )
        if not (due and (state := self._hasher.save())):
            return False
        with self._lock:
            self._offered, self._newest = self._hashed, Checkpoint(self._hashed, state)
            begins, self._saving = not self._saving, True
        return begins

    def save(self) -> bool:
        """Write the newest checkpoint, and skip those before it; False if there is none."""
        with self._lock:
            checkpoint, self._newest = self._newest, None
            self._saving = checkpoint is not None
        if checkpoint is not None:
            with self._disk_lock:
                if not self.ended and self._hashed < self.entry.size_bytes:
                    self._save(checkpoint)
        return checkpoint is not None

    def accept(self) -> bool:
        """Keep a whole file from being discarded; False if that has happened."""
        with self._lock:
            self._accepted = not self.ended
        return self._accepted

    def finish(self, admit: Callable[[], None]) -> None:
        """Let `admit` sync and move the whole file, then close it.

        Linux may forget the write error of a file that nobody has open.
        """
        with self._disk_lock:
            self._sync(admit)
            self._end()
            if self._saved:
                self._record.unlink(missing_ok=True)

    def stop(self) -> None:
        """Close an unfinished file that nobody writes or hashes, behind a last checkpoint."""
        with self._disk_lock:
            writer, kept = self._writer, self._hashed
            if self.ended or writer is None:
                return
            try:
                if self._sync_failed or kept == self.entry.size_bytes:
                    kept = self._saved
                writer.truncate(kept)  # first: on a full disk the checkpoint needs the space
                if kept > self._saved and (state := self._hasher.save()):
                    self._save(Checkpoint(kept, state))
            finally:
                self._end()
                if not self._saved:
                    self._grew(-writer.close())
                    self.path.unlink(missing_ok=True)

    def try_stop(self) -> None:
        """Stop; a failure is only logged, since the checkpoint before stays valid."""
        try:
            self.stop()
        except (OSError, HostFault) as error:
            _log.warning("last checkpoint failed: path=%a error=%s", self.entry.path, error)

    def discard(self) -> bool:
        """Delete the content, unless it was accepted or discarded; say whether it did."""
        with self._lock:
            if self.ended or self._accepted:
                return False
            self.ended = True
        with self._disk_lock:
            self._end()
            if self._saved:  # first and for good, or it would vouch for the next try
                self._record.unlink(missing_ok=True)
                self._workers.disk.sync_directory(self._record.parent)
            with suppress(FileNotFoundError):
                self.path.unlink()
                self._grew(-(self._writer.close() if self._writer else self._saved))
        return True

    def _opened(self) -> FileWriter | None:
        if self._writer is None:
            with self._disk_lock:
                if self._writer is None and not self.ended:
                    large = self.entry.size_bytes > 2 * self._workers.piece_bytes
                    direct = large and self._workers.disk.direct_writes
                    self._writer = FileWriter(
                        self.path, self._saved, direct=direct, grew=self._grew
                    )
        return self._writer

    def _save(self, checkpoint: Checkpoint) -> None:
        self._sync(lambda: self._workers.disk.sync_file(self.path))
        if not self._saved:  # or a power cut could give the name back to an earlier try
            self._workers.disk.sync_directory(self.path.parent)
        _write_checkpoint(self._record, self.entry, checkpoint, self._workers.disk)
        self._saved = checkpoint.offset

    def _sync(self, sync: Callable[[], None]) -> None:
        """Run a sync, unless one has failed: the next would succeed over the pages it lost."""
        if self._sync_failed:
            raise OSError(errno.EIO, "an earlier sync of the file has failed")
        self._sync_failed = True
        sync()
        self._sync_failed = False

    def _end(self) -> None:
        with self._lock:
            self.ended = True
            buffers, self._written = self._written, {}
        for buffer in buffers.values():
            self._workers.return_buffer(buffer)
        if self._writer is not None:
            self._writer.close()


def key_of(path: str) -> str:
    """Return a file name that stands for an entry's path."""
    return hashlib.sha256(path.encode(errors="surrogateescape")).hexdigest()


def checkpoint_of(state: Path, path: str) -> Path:
    """Return where the checkpoint of an entry's path is kept."""
    return state / f"{key_of(path)}.json"


def _write_checkpoint(path: Path, entry: ManifestEntry, checkpoint: Checkpoint, disk: Disk) -> None:
    """Replace a file's checkpoint.

    Raises:
        OSError, HostFault: a filesystem call failed; the earlier checkpoint stays valid.
    """
    record = {
        "path": entry.path,
        "size": entry.size_bytes,
        "digest": entry.digest,
        "offset": checkpoint.offset,
        "state": checkpoint.state.to_wire(),
    }
    temporary = path.with_suffix(".tmp")
    write_new_file(temporary, json.dumps(record).encode(), FILE_MODE)
    disk.sync_file(temporary)
    temporary.replace(path)


def read_checkpoint(path: Path, entry: ManifestEntry, length: int) -> Checkpoint | None:
    """Return where a file that is `length` bytes long resumes; None if it cannot."""
    try:
        record = json.loads(content_of(path))
        identity, offset = (record["path"], record["size"], record["digest"]), record["offset"]
        if identity != (entry.path, entry.size_bytes, entry.digest):
            raise ValueError("it is another file's")
        if type(offset) is not int or not 0 < offset <= min(length, entry.size_bytes - 1):
            raise ValueError("its offset lies outside the file")
        return Checkpoint(offset, HashState.from_wire(record["state"]))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, KeyError, RecursionError) as error:
        _log.warning("checkpoint unusable: path=%a error=%s", entry.path, error)
        return None
