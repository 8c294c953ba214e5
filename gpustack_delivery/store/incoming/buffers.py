"""The memory buffers that carry pieces of files from their source to the disk and the hash.

A reader is a thread that receives a piece from a source. A buffer in use is in one of three states,
and the number of buffers in each state is bounded:

    being filled    each reader has one
    ahead           an earlier piece of the file is missing; the caller limits how far
                    ahead it requests
    queued          arrived in order, and waits to be written or hashed; `take` blocks
                    while these are too many, alone or with the ones being filled

The buffers being filled never reach that limit by themselves, and queued ones are released by the
disk and the hash without any further data from a source. So the wait cannot deadlock, and it never
depends on a slow source.
"""

import ctypes
import mmap
import threading
from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from gpustack_delivery.host.platforms import prefer_huge_pages
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import wait_until

READER_PIECES: Final = 2
"""Buffers per downloading thread: one to fill and write, one to hash. Early pieces are extra."""
QUEUED_BUFFERS: Final = 12
"""With this many queued, the disk or the hash is the limit, and more would only hold memory.

An administrator who enlarges the buffers has faster nodes, which may queue as many times more.
"""
FAST_BUFFER_PIECES: Final = 4
"""The size to which buffers grow by themselves on a fast node."""
_SPARE_SECONDS: Final = 5.0
"""A buffer that has not been needed for this long is freed, because the download has slowed."""
SMALLEST_BYTES: Final = 64 << 10
_HUGE_PAGE_BYTES: Final = 2 << 20


class Buffers:
    """A pool of page-aligned buffers for the whole process. Thread-safe.

    `_lock` guards the counters, `_filling` and `_waiting`, the threads that are blocked in
    `take` in order of arrival.

    `_spare` holds the unused buffers of each size with the time of their return, the oldest first.
    It has no lock, because it is changed only by single, atomic operations, and any buffer may be
    freed. `clear` needs none either, because it runs when no ingest is open.
    """

    def __init__(self, clock: Clock, buffer_pieces: int = 1) -> None:
        self._clock = clock
        self._spare: dict[int, deque[tuple[float, memoryview]]] = defaultdict(deque)
        self._lock = threading.Lock()
        self._waiting: deque[threading.Condition] = deque()
        self._filling: set[int] = set()  # the threads that are filling a buffer
        self._readers = 0
        self._queued = 0
        self._most_queued = QUEUED_BUFFERS * buffer_pieces
        self._most_readers = 1

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count this thread as one that fills buffers; their peak number sets the pool's limit."""
        with self._lock:
            self._readers += 1
            if self._readers > self._most_readers:
                self._most_readers = self._readers
                self._wake_next()
        try:
            yield
        finally:
            with self._lock:
                self._readers -= 1
                self._filling.discard(threading.get_ident())
                self._wake_next()

    def take(self, size_bytes: int) -> memoryview:
        """Return a buffer of at least this size, waiting in FIFO order if too many are in use."""
        turn = threading.Condition(self._lock)
        with self._lock:
            self._waiting.append(turn)
            try:
                wait_until(self._clock, turn, lambda: self._waiting[0] is turn and self._has_room())
                self._filling.add(threading.get_ident())
            finally:
                self._waiting.remove(turn)
                self._wake_next()
        return self._take(size_bytes)

    def note_queued(self) -> None:
        """Count the buffer that this thread has filled as waiting to be written and hashed."""
        with self._lock:
            self._filling.discard(threading.get_ident())
            self._queued += 1

    def give_back(self, buffer: memoryview, *, queued: bool = False) -> None:
        """Return a buffer to the pool. Reusing it saves the kernel from zeroing new memory."""
        now = self._clock.monotonic()
        self._spare[len(buffer)].append((now, buffer))
        for spare in list(self._spare.values()):
            with suppress(IndexError):
                while spare[0][0] < now - _SPARE_SECONDS:
                    spare.popleft()
        if queued:
            with self._lock:
                self._queued -= 1
                self._wake_next()

    def shrink(self, buffer: memoryview, size_bytes: int) -> memoryview:
        """Exchange a buffer that is mostly empty for a smaller one with the same content."""
        if len(buffer) < 2 * max(size_bytes, SMALLEST_BYTES):
            return buffer
        smaller = self._take(size_bytes)
        smaller[:size_bytes] = buffer[:size_bytes]
        self.give_back(buffer)
        return smaller

    def clear(self) -> None:
        """Free the spare buffers and reset the pool's limit. No buffer may be in use."""
        self._most_readers = 1
        self._spare.clear()

    def _wake_next(self) -> None:
        """Wake the first thread in `take` if there is room; waking all would contend the GIL."""
        if self._waiting and self._has_room():
            self._waiting[0].notify()

    def _has_room(self) -> bool:
        in_use = len(self._filling) + self._queued
        return self._queued < self._most_queued and in_use < READER_PIECES * self._most_readers

    def _take(self, size_bytes: int) -> memoryview:
        power_of_two = max(1 << (size_bytes - 1).bit_length(), SMALLEST_BYTES)
        whole_huge_pages = size_bytes + -size_bytes % _HUGE_PAGE_BYTES
        size_bytes = min(power_of_two, whole_huge_pages)
        with suppress(IndexError):
            return self._spare[size_bytes].pop()[1]
        self._drop_spare(size_bytes)
        memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        prefer_huge_pages(memory)
        # The first write makes the kernel zero a huge page. `memset` waits for that without the
        # GIL, unlike the copy of the bytes that have arrived together with a response's headers.
        ctypes.memset(ctypes.byref(ctypes.c_char.from_buffer(memory)), 0, 1)
        return memoryview(memory)

    def _drop_spare(self, size_bytes: int) -> None:
        """Free spare buffers to make up for a new allocation, which limits total memory."""
        for spare in list(self._spare.values()):
            with suppress(IndexError):
                while size_bytes > 0:
                    size_bytes -= len(spare.popleft()[1])
