"""Tracks how far each file of an ingest has progressed, and the ingest's background tasks.

Downloaders use this state to decide what to request, and the peer server uses it to decide which
bytes it can already send. A file's offset is the number of bytes that have been written and hashed.
It reaches the file's size only when the hash has matched, and it returns to 0 when the file is
restarted.

Writing, hashing and syncing run on shared threads. The first exception in any such task is stored
as the fault of the whole ingest. It wakes all waiting threads, and `check` raises it.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

from gpustack_delivery.errors import HostFault
from gpustack_delivery.store.files import disk_fault
from gpustack_delivery.store.workers import Pool, Task, Workers
from gpustack_delivery.vocabulary.manifest import Manifest, ManifestEntry
from gpustack_delivery.waiting import wait_until

_T = TypeVar("_T")


class IngestProgress:
    """The offsets, the running tasks and the first fault of an `Ingest`. Thread-safe.

    `_changed` guards all mutable fields, and is notified after progress or a fault. Methods that
    read a single value do so without the lock. Watchers are called after the lock is released.
    `_held_bytes` is always the sum of `_offsets`, and a fault is never cleared.
    """

    def __init__(self, manifest: Manifest, workers: Workers) -> None:
        self.manifest = manifest
        self._workers = workers
        self._changed = threading.Condition()
        self._offsets: dict[str, int] = {}
        self._whole: set[str] = set()
        self._restarts: Counter[str] = Counter()
        self._mismatches: list[ManifestEntry] = []
        self._watchers: tuple[Task, ...] = ()
        self._fault: Exception | None = None
        self._held_bytes = 0
        self._occupied_bytes = 0
        self._tasks = 0

    def missing(self) -> dict[ManifestEntry, int]:
        """Map each file that is not verified yet to the number of its bytes that are hashed."""
        with self._changed:
            return {e: self.offset(e) for e in self.manifest.entries if e.path not in self._whole}

    def offset(self, entry: ManifestEntry) -> int:
        """Return how many bytes of a file are hashed. This equals its size only once verified."""
        return self._offsets.get(entry.path, 0)

    def is_verified(self, entry: ManifestEntry) -> bool:
        """Return whether a file is complete and its hash matches the manifest."""
        return entry.path in self._whole

    def complete(self) -> bool:
        """Return whether every file is verified."""
        return len(self._whole) == self.manifest.file_count

    def restarts(self, entry: ManifestEntry) -> int:
        """Return how often a file was discarded and restarted from its first byte."""
        return self._restarts[entry.path]

    def progress(self) -> dict[str, tuple[int, int]]:
        """Map the path of each file that has progressed to its offset and number of restarts."""
        with self._changed:
            return {path: (at, self._restarts[path]) for path, at in self._offsets.items()}

    def held_bytes(self) -> int:
        """Return how many bytes of all files have been written and hashed."""
        return self._held_bytes

    def occupied_bytes(self) -> int:
        """Return the disk space of the ingest's files, except those linked from other trees."""
        return self._occupied_bytes

    def take_mismatches(self) -> list[ManifestEntry]:
        """Return the files that were discarded for a wrong hash since the last call."""
        with self._changed:
            taken = self._mismatches
            self._mismatches = []
        return taken

    def check(self) -> None:
        """Raise the first exception that a write, sync or hash has raised on any thread."""
        if self._fault is not None:
            raise self._fault

    @contextmanager
    def watch(self, changed: Task) -> Iterator[None]:
        """Call `changed` after any progress or fault. It runs on any thread, outside `_changed`."""
        with self._changed:
            self._watchers += (changed,)
        try:
            yield
        finally:
            with self._changed:
                self._watchers = tuple(each for each in self._watchers if each is not changed)

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Hold `_changed` during a change, then wake the waiting threads and call the watchers."""
        with self._changed:
            yield
            self._changed.notify_all()
        for changed in self._watchers:
            changed()

    def _set_offset(self, entry: ManifestEntry, offset: int) -> None:
        """Set a file's offset; its full size marks it as verified. The caller holds `_changed`."""
        self._held_bytes += offset - self.offset(entry)
        if offset == entry.size_bytes:
            self._whole.add(entry.path)
        if entry.size_bytes:
            self._offsets[entry.path] = offset

    def _grew(self, size_bytes: int) -> None:
        with self._changed:
            self._occupied_bytes += size_bytes

    @contextmanager
    def _failing(self) -> Iterator[None]:
        """Make an exception fail the whole ingest, since other threads may wait for this work."""
        try:
            yield
        except (OSError, HostFault) as error:
            fault = disk_fault(error)
            self._fail(fault)
            raise fault from error
        except Exception as error:
            self._fail(error)
            raise

    def _fail(self, fault: Exception) -> None:
        with self._changing():
            self._fault = self._fault or fault

    def _counted(self, task: Task) -> Task:
        """Count a task as running from now on, and wrap it to store its exception for `check`."""

        def run() -> None:
            with suppress(Exception), self._failing():
                task()
            with self._changed:
                self._tasks -= 1
                if not self._tasks:
                    self._changed.notify_all()

        with self._changed:
            self._tasks += 1
        return run

    def _run(self, pool: Pool, task: Task) -> None:
        pool.submit(self._counted(task), self)

    def _each(self, pool: Pool, task: Callable[[_T], None], items: Iterable[_T]) -> None:
        """Run a task for each item, wait for all tasks of the ingest, and raise the first fault."""
        for item in items:
            self._run(pool, partial(task, item))
        self._wait_for_tasks()
        self.check()

    def _wait_for_tasks(self) -> None:
        with self._workers.without_batches():
            self._wait(lambda: not self._tasks)

    def _wait(self, ready: Callable[[], object]) -> None:
        with self._changed:
            wait_until(self._workers.clock, self._changed, lambda: bool(ready()))
