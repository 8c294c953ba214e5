"""The threads and the memory that all ingests of a process share.

Both are made on demand and given back when the last ingest closes, so an ingest that waits for
bytes costs neither.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from gpustack_delivery.errors import HostFault
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.host.threads import start
from gpustack_delivery.ports import Clock, Disk
from gpustack_delivery.waiting import wait_until

PIECE_BYTES: Final = 2 << 20
CHECKPOINT_BYTES: Final = 16 << 20
HASHERS: Final = min(len(os.sched_getaffinity(0)), 16)
SYNCERS: Final = 32
"""A journaling filesystem serves concurrent fsyncs with one commit."""
BATCH_FILES: Final = 128
BATCH_BYTES: Final = 64 << 20
_BATCHED_FILE_BYTES: Final = 4 << 20
_SMALLEST_BUFFER_BYTES: Final = 64 << 10

Task = Callable[[], None]


class Pool:
    """Runs tasks in order on at most `limit` threads; a task must not raise."""

    def __init__(self, name: str, limit: int, clock: Clock) -> None:
        self._name = name
        self._limit = limit
        self._clock = clock
        self._changed = threading.Condition()
        self._tasks: deque[Task] = deque()
        self._threads: list[threading.Thread] = []
        self._idle = 0

    @property
    def contended(self) -> bool:
        """Say whether a task waits for a thread."""
        return bool(self._tasks)

    def submit(self, task: Task) -> None:
        """Queue a task; it runs on the caller's thread if the pool can start none."""
        with self._changed:
            if len(self._tasks) >= self._idle and len(self._threads) < self._limit:
                name = f"{self._name}-{len(self._threads) + 1}"
                thread = threading.Thread(target=self._work, name=name, daemon=True)
                with suppress(HostFault):
                    start(thread)
                    self._threads.append(thread)
            if self._threads:
                self._tasks.append(task)
                self._changed.notify()
                return
        task()

    def end_threads(self) -> None:
        """End the threads of a pool that has no tasks."""
        with self._changed:
            threads, self._threads = self._threads, []
            self._changed.notify_all()
        for thread in threads:
            thread.join()

    def _work(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        thread = threading.current_thread()
        with self._changed:
            self._idle += 1
            wait_until(
                self._clock, self._changed, lambda: bool(self._tasks) or thread not in self._threads
            )
            self._idle -= 1
            if not self._tasks:
                return False
            task = self._tasks.popleft()
        task()
        return True


class Workers:
    """Hashing threads, syncing threads and buffers. Thread-safe; one for a process.

    Args:
        piece_bytes: the most memory that is lent at once.
        checkpoint_bytes: the least distance between two checkpoints of a file.
    """

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        hashing: Hashing | None = None,
        *,
        piece_bytes: int = PIECE_BYTES,
        checkpoint_bytes: int = CHECKPOINT_BYTES,
    ) -> None:
        self.piece_bytes = piece_bytes
        self.checkpoint_bytes = checkpoint_bytes
        self.disk = disk
        self.clock = clock
        self.hashing = hashing or Hashing()
        self.hashers = Pool("hash", HASHERS, clock)
        self.syncers = Pool("sync", SYNCERS, clock)
        self._users = 0
        self._users_lock = threading.Lock()
        self._buffers: dict[int, list[memoryview]] = defaultdict(list)
        self._synced = threading.Condition()
        self._batch: list[Task] = []
        self._batch_bytes = 0
        self._unsynced = 0
        self._hurried = 0

    @contextmanager
    def used(self) -> Iterator[None]:
        """Count a user, who leaves only when its tasks are done."""
        with self._users_lock:
            self._users += 1
        try:
            yield
        finally:
            with self._users_lock:
                self._users -= 1
                if not self._users:
                    self.hashers.end_threads()
                    self.syncers.end_threads()
                    self._buffers.clear()

    def take_buffer(self, size_bytes: int) -> memoryview:
        """Return page-aligned memory of at least this size."""
        size_bytes = max(1 << (size_bytes - 1).bit_length(), _SMALLEST_BUFFER_BYTES)
        with suppress(IndexError):
            return self._buffers[size_bytes].pop()
        self._drop_buffers(size_bytes)
        memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        with suppress(OSError):  # a kernel without huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
        return memoryview(memory)

    def return_buffer(self, buffer: memoryview) -> None:
        """Keep a buffer for the next piece: the kernel would have to zero a new one."""
        self._buffers[len(buffer)].append(buffer)

    def fitted(self, buffer: memoryview, size_bytes: int) -> memoryview:
        """Exchange a buffer that is mostly empty for a smaller one with the same content."""
        if len(buffer) < 2 * max(size_bytes, _SMALLEST_BUFFER_BYTES):
            return buffer
        smaller = self.take_buffer(size_bytes)
        smaller[:size_bytes] = buffer[:size_bytes]
        self.return_buffer(buffer)
        return smaller

    def sync_in_batch(self, sync: Task, size_bytes: int) -> None:
        """Run a file's sync with those of others: the first does the journal's work for all."""
        with self._synced:
            self._batch.append(sync)
            self._batch_bytes += size_bytes
            self._unsynced += 1
            full = len(self._batch) >= BATCH_FILES or self._batch_bytes >= BATCH_BYTES
            due = full or self._hurried or size_bytes > _BATCHED_FILE_BYTES
        if due:
            self._sync_batch()

    @contextmanager
    def without_batches(self) -> Iterator[None]:
        """Begin every sync at once, because somebody waits for them."""
        with self._synced:
            self._hurried += 1
        try:
            self._sync_batch()
            yield
        finally:
            with self._synced:
                self._hurried -= 1

    def wait_for_syncs(self) -> None:
        """Wait while two batches are unsynced: each of their files holds a descriptor."""
        with self._synced:
            wait_until(self.clock, self._synced, lambda: self._unsynced < 2 * BATCH_FILES)

    def _drop_buffers(self, size_bytes: int) -> None:
        """Make room for a new buffer, so that all together stay below the most that was lent."""
        for spare in list(self._buffers.values()):
            with suppress(IndexError):
                while size_bytes > 0:
                    size_bytes -= len(spare.pop())

    def _sync_batch(self) -> None:
        with self._synced:
            batch, self._batch, self._batch_bytes = self._batch, [], 0
        for sync in batch:
            self.syncers.submit(partial(self._sync, sync))

    def _sync(self, sync: Task) -> None:
        sync()
        with self._synced:
            self._unsynced -= 1
            self._synced.notify_all()
