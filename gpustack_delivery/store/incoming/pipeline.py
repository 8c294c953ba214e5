"""Moves the pieces of an ingest's files from their readers to the disk and the hash.

A reader borrows a buffer with `range` and fills it. If the piece is the next one in its file, the
reader's own thread appends it. Pieces that were waiting for it are appended by the writer pool. The
hasher pool then hashes the appended pieces, and the syncer pool saves checkpoints. A task goes to
the back of its pool's queue whenever other tasks are waiting, so a large file cannot monopolize a
thread.

`IncomingFile` keeps each file's stages in order. This module only chooses the threads that run
them, and leaves it to `ingest` to decide whether a file is verified.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from gpustack_delivery.host.hashing import Hasher
from gpustack_delivery.store.files import open_nofollow
from gpustack_delivery.store.incoming.file import IncomingFile, Piece
from gpustack_delivery.store.incoming.state import StateFolder
from gpustack_delivery.store.progress import IngestProgress
from gpustack_delivery.store.workers import Workers
from gpustack_delivery.vocabulary.manifest import ManifestEntry


class Pipeline(IngestProgress, ABC):
    """The part of an `Ingest` that accepts pieces and schedules their writing and hashing.

    `_files` has the current try of each file that is being written. A new try is added under
    `_changed`, so concurrent readers of one file share it.
    """

    def __init__(self, state: StateFolder, workers: Workers) -> None:
        super().__init__(state.manifest, workers)
        self.piece_bytes = workers.piece_bytes
        self.buffer_bytes = workers.buffer_bytes
        self._state = state
        self._files: dict[str, IncomingFile] = {}

    def open(self, entry: ManifestEntry) -> int:
        """Return a read descriptor for an incoming file, or raise OSError if the file is gone.

        Only the first `offset(entry)` bytes are valid.
        """
        file = self._files.get(entry.path)
        state = self._state
        paths = [state.reused(entry), state.verified(entry)]
        if file is not None:
            paths.insert(0, file.path)
        for path in paths:
            # Try the paths in the order of the file's renames, so that a concurrent rename cannot
            # hide it.
            with suppress(FileNotFoundError):
                return open_nofollow(path)
        return open_nofollow(state.tree / entry.path)

    @contextmanager
    def range(self, entry: ManifestEntry, start: int, size: int) -> Iterator[Piece]:
        """Lend a buffer for `size` bytes of a file, beginning at offset `start`.

        When the block ends, the bytes that the caller has filled in are kept, even after an
        exception. Pieces may arrive in any order. A piece stays in memory until all earlier pieces
        have arrived, so the caller must limit how far it runs ahead of `offset`.

        Raises:
            ValueError: the range overlaps another or is not a piece of a listed file, or the file
                is already verified.
            DiskFault: the disk has failed, on this or another thread.
        """
        listed = self.manifest.by_path.get(entry.path) == entry
        if not (listed and 0 < size <= self.buffer_bytes and 0 <= start <= entry.size_bytes - size):
            raise ValueError(f"{size} bytes at {start} are no piece of a listed file")
        self._workers.wait_for_syncs()
        with self._changed:
            if self.is_verified(entry):
                raise ValueError("the file is verified already")
            file = self._files.get(entry.path) or self._begin(entry, self._state.new_try(entry))
        with self._workers.buffers.reading():
            self._wait(lambda: self._fault or file.ended or not file.is_ahead_of_hash(start))
            self.check()
            with self._failing():
                file.reserve(start + size)
            buffer = self._workers.buffers.take(size)
            piece = Piece(buffer[:size])
            try:
                yield piece
            finally:
                self._keep(file, start, buffer, min(piece.filled, size))

    def _begin(
        self, entry: ManifestEntry, path: Path, resumed: tuple[int, Hasher] | None = None
    ) -> IncomingFile:
        self._files[entry.path] = IncomingFile(entry, path, self._workers, self._grew, resumed)
        return self._files[entry.path]

    def _keep(self, file: IncomingFile, start: int, buffer: memoryview, size_bytes: int) -> None:
        """Queue received bytes for a file, and start writing them if they are next in order."""
        buffers = self._workers.buffers
        if not size_bytes:
            buffers.give_back(buffer)
            return
        with self._failing():
            if start > file.hashed_bytes:  # a copy pays off only if the piece has to wait
                buffer = buffers.shrink(buffer, size_bytes)
            if not file.add(start, buffer, size_bytes):
                return
            if size_bytes < file.entry.size_bytes:
                self._append(file)
                return
            # A file that has only one piece is not worth a switch of threads.
            _, hash_begins = file.append_next()
            if hash_begins:
                self._hash(file)

    def _append(self, file: IncomingFile, *, in_pool: bool = False) -> None:
        """Write a file's pieces that are next in order, and schedule their hashing.

        The thread that received a piece writes only that one, and leaves the rest to the writer
        pool.
        """
        writers = self._workers.writers
        more = True
        while more:
            more, hash_begins = file.append_next()
            if hash_begins:
                self._run(self._workers.hashers, partial(self._hash, file))
            if more and (writers.contended or not in_pool):
                self._run(writers, partial(self._append, file, in_pool=True))
                return

    def _hash(self, file: IncomingFile) -> None:
        """Hash the pieces that have been appended, and schedule checkpoints as they fall due."""
        hashers = self._workers.hashers
        while file.hash_next():
            if file.hashed_bytes == file.entry.size_bytes:
                self._verify(file)
                return
            if file.offer_checkpoint():
                self._run(self._workers.syncers, partial(self._save, file))
            self._note_progress(file)
            if hashers.contended:  # let other files have this thread
                self._run(hashers, partial(self._hash, file))
                return

    def _save(self, file: IncomingFile) -> None:
        if file.save():
            self._run(self._workers.syncers, partial(self._save, file))

    @abstractmethod
    def _note_progress(self, file: IncomingFile) -> None:
        """Handle a file of which another piece, but not the last one, has been hashed."""

    @abstractmethod
    def _verify(self, file: IncomingFile) -> None:
        """Handle a file whose last piece has been hashed."""
