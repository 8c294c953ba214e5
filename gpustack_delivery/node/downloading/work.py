"""The work queue that an attempt's threads share under one lock.

Files are worked on in the order of the attempt; a later file is begun only while an earlier one has
no segment to give. Three kinds of threads wait here, each on its condition: fetchers for a segment
or a buffer, hashers for the segment that comes next in some file, the main thread for work on disk.
Nothing here touches disk or network.

`engine` owns one per attempt. Rules: NS-DL-14, NS-DL-17.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from gpustack_delivery.node.downloading.fetching import Fetcher
from gpustack_delivery.node.downloading.files import Buffers, DownloadOptions, IncomingFile, Piece
from gpustack_delivery.node.downloading.limits import DownloadEnded, NodeDownloadLimits
from gpustack_delivery.node.downloading.responses import ContentRange
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import wait_until

Task: TypeAlias = Callable[[], None]
OPEN_FILES: Final = 16
"""Files of several segments that are worked on at once."""


class DownloadQueue:
    """One attempt's bookkeeping; every method is thread-safe."""

    def __init__(
        self,
        files: Iterable[IncomingFile],
        limits: NodeDownloadLimits,
        clock: Clock,
        options: DownloadOptions,
    ) -> None:
        self._limits = limits
        self._clock = clock
        lock = threading.Lock()
        # Fetchers without an open response are all alike: one is woken for one piece, and wakes the
        # next while there is more. Every other kind of wait has its own condition.
        self._for_fetchers = threading.Condition(lock)
        self._for_streams = threading.Condition(lock)
        self._for_pauses = threading.Condition(lock)
        self._for_hasher = threading.Condition(lock)
        self._for_main_thread = threading.Condition(lock)
        self._waiting: deque[IncomingFile] = deque(files)
        self._begun: list[IncomingFile] = []
        self._open = 0
        self._in_order = options.in_order
        self._buffers = Buffers(options.segment_bytes)
        self._hashable: deque[IncomingFile] = deque()
        self._tasks: deque[Task] = deque()
        self._fetchers = 0
        self._hashers = 0
        self._notified = False
        self._fault: Exception | None = None
        self.pieces = sum(file.pieces for file in self._waiting)

    @property
    def fault(self) -> Exception | None:
        """Return what ended the attempt, None while nothing has."""
        return self._fault

    def over(self) -> bool:
        """Say whether the attempt ends without being complete."""
        return self._fault is not None

    def fail(self, fault: Exception) -> None:
        """End the attempt; only the first fault is reported."""
        with self._for_main_thread:
            self._fault = self._fault or fault
            self._wake_all()

    def wake(self) -> None:
        """Wake every waiting thread because a limit has changed."""
        with self._for_main_thread:
            self._wake_all()

    # For fetchers.

    def enter(self) -> bool:
        """Register a fetcher; False when nothing is left to fetch."""
        with self._for_main_thread:
            if self.over() or not (self._waiting or self._begun):
                return False
            self._fetchers += 1
            return True

    def leave(self) -> None:
        """Unregister a fetcher."""
        with self._for_main_thread:
            self._fetchers -= 1
            self._wake_all()

    def take(self, fetcher: Fetcher) -> Piece | None:
        """Return the next segment with a buffer under it; None when there is no more to fetch.

        An open response is closed rather than kept waiting for another request.
        """
        condition = self._for_streams if fetcher.streaming else self._for_fetchers
        with condition:
            while not self.over():
                piece = self._next(fetcher)
                if piece is not None:
                    self._wake_fetcher()
                    return piece
                if not self._waiting and not self._begun:
                    return None
                if fetcher.streaming and not self._waits_only_for_hash(fetcher):
                    break
                self._clock.wait(condition, None)
            else:
                return None
        fetcher.close()
        return self.take(fetcher)

    def _waits_only_for_hash(self, fetcher: Fetcher) -> bool:
        """Say whether an open response waits for nothing but the hash.

        It holds a request slot, so waiting for a segment that needs a slot could deadlock.
        """
        return any(file.continues(fetcher) and not file.in_flight for file in self._begun)

    def pause(self, seconds: float) -> None:
        """Wait before the next try.

        Raises:
            DownloadEnded: the attempt is over.
        """
        until = self._clock.monotonic() + seconds
        with self._for_pauses:
            if wait_until(self._clock, self._for_pauses, self.over, until):
                raise DownloadEnded

    def accepted(self, file: IncomingFile, body: ContentRange) -> None:
        """Note that a source answers with a file's content: more of it may be asked for."""
        with self._for_fetchers:
            if file.accepted(body):
                self._for_fetchers.notify_all()

    def arrived(self, piece: Piece) -> None:
        """Hand a segment that is on disk to the hasher."""
        with self._for_hasher:
            if piece.file.arrived(piece):
                self._hashable.append(piece.file)
                self._for_hasher.notify()
            self._wake_fetcher()

    def dropped(self, piece: Piece) -> None:
        """Take back a segment that needs no hashing: it brought nothing, or a whole small file."""
        with self._for_fetchers:
            piece.file.dropped()
            self._take_back(piece)

    # For hashers.

    def next_to_hash(self) -> Piece | None:
        """Wait for the next segment in byte order of any file; None when no more will come."""
        with self._for_hasher:
            while True:
                if self._hashable:
                    piece = self._hashable.popleft().next_to_hash()
                    if piece is not None:
                        return piece
                elif self._fetchers == 0 and (self.over() or not (self._waiting or self._begun)):
                    return None
                else:
                    self._clock.wait(self._for_hasher, None)

    def hasher_enters(self) -> None:
        """Register a hasher, before its thread starts."""
        with self._for_main_thread:
            self._hashers += 1

    def hasher_leaves(self) -> None:
        """Unregister a hasher."""
        with self._for_main_thread:
            self._hashers -= 1
            self._wake_all()

    def hashed(self, piece: Piece) -> None:
        """Note that the hash has passed a segment; its buffer is free again."""
        with self._for_hasher:
            file = piece.file
            file.hashed(piece)
            if file.has_next_to_hash:
                self._hashable.append(file)
                self._for_hasher.notify()
            if file.offset == file.size:
                self._open -= 1
            self._take_back(piece)

    # For the main thread.

    def later(self, task: Task) -> None:
        """Queue a disk task for the main thread."""
        with self._for_main_thread:
            self._tasks.append(task)
            self._for_main_thread.notify()

    def tasks(self, timeout_seconds: float) -> list[Task] | None:
        """Wait for tasks, a wake-up or the timeout; None when the attempt has ended."""
        with self._for_main_thread:
            if not (self._tasks or self._notified or self._ended()):
                self._clock.wait(self._for_main_thread, timeout_seconds)
            self._notified = False
            tasks = list(self._tasks)
            self._tasks.clear()
            return None if not tasks and self._ended() else tasks

    def _next(self, fetcher: Fetcher) -> Piece | None:
        room = self._has_room()
        for file in self._begun:
            if file.continues(fetcher):
                # It holds a request open, so it must not wait for others' buffers for ever.
                return self._hand_out(file, fetcher) if room or file.idle else None
        if not room:
            return None
        begun = next((file for file in self._begun if file.may_take(fetcher)), None)
        if begun is None:
            if not self._waiting or self._open >= OPEN_FILES or (self._in_order and self._begun):
                return None
            begun = self._waiting.popleft()
            self._begun.append(begun)
            self._open += 0 if begun.in_one_piece else 1
        return self._hand_out(begun, fetcher)

    def _hand_out(self, file: IncomingFile, fetcher: Fetcher) -> Piece:
        piece = file.take(fetcher, self._buffers.lend())
        if file.all_taken:
            self._begun.remove(file)
            if not self._waiting and not self._begun:
                self._for_fetchers.notify_all()  # nothing is left, so they can exit
        return piece

    def _take_back(self, piece: Piece) -> None:
        keep = self._buffers.lent <= self._limits.share_segments
        self._buffers.take_back(piece.buffer, keep=keep)
        self._wake_fetcher()

    def _has_room(self) -> bool:
        return self._buffers.lent < self._limits.share_segments

    def _wake_fetcher(self) -> None:
        """Wake a fetcher if there may be a piece for it."""
        self._for_streams.notify_all()
        if self._has_room():
            self._for_fetchers.notify()

    def _ended(self) -> bool:
        return not self._fetchers and not self._hashers

    def _wake_all(self) -> None:
        self._notified = True
        for condition in (
            self._for_fetchers,
            self._for_streams,
            self._for_pauses,
            self._for_hasher,
            self._for_main_thread,
        ):
            condition.notify_all()
