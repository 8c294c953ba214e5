"""The background tasks of one ingest, which fail together."""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from gpustack_delivery.errors import HostError
from gpustack_delivery.store.files import disk_error
from gpustack_delivery.store.workers import Pool, Task, Workers
from gpustack_delivery.waiting import wait_until


class Tasks:
    """Runs tasks on shared pools, and lets threads wait for their progress. Thread-safe.

    The first exception in any task becomes the error of all: it wakes every waiting thread, and
    `check` raises it from then on. `changed` guards the other fields, and whatever the owner's
    threads wait for. It is notified after progress or an error.
    """

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self.changed = threading.Condition()
        self._watchers: tuple[Task, ...] = ()
        self._running = 0
        self._error: Exception | None = None

    def run(self, pool: Pool, task: Task) -> None:
        """Queue a task on a pool."""
        pool.submit(self.counted(task), self)

    def run_each[T](self, pool: Pool, task: Callable[[T], None], items: Iterable[T]) -> None:
        """Run a task for each item, wait for these and all others, and raise the first error."""
        for item in items:
            self.run(pool, partial(task, item))
        self.join()
        self.check()

    def counted(self, task: Task) -> Task:
        """Count a task as running from now on, and wrap it to store its exception for `check`."""

        def run() -> None:
            with suppress(Exception), self.failing():
                task()
            with self.changed:
                self._running -= 1
                if not self._running:
                    self.changed.notify_all()

        with self.changed:
            self._running += 1
        return run

    @contextmanager
    def failing(self) -> Iterator[None]:
        """Treat the block's exception as that of a task, since other threads may wait for it."""
        try:
            yield
        except (OSError, HostError) as error:
            converted = disk_error(error)
            self._fail(converted)
            raise converted from error
        except Exception as error:
            self._fail(error)
            raise

    def check(self) -> None:
        """Raise the first exception of any task."""
        if self._error is not None:
            raise self._error

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Hold `changed` during a change, then wake the waiting threads and call the watchers."""
        with self.changed:
            yield
            self.changed.notify_all()
        for watcher in self._watchers:
            watcher()

    @contextmanager
    def watch(self, watcher: Task) -> Iterator[None]:
        """Call `watcher` after any change or error. It runs on any thread, outside `changed`."""
        with self.changed:
            self._watchers += (watcher,)
        try:
            yield
        finally:
            with self.changed:
                self._watchers = tuple(each for each in self._watchers if each is not watcher)

    def wait(self, ready: Callable[[], bool]) -> None:
        """Wait until `ready` returns true, or a task has failed."""
        self._wait(lambda: self._error is not None or ready())

    def join(self) -> None:
        """Wait until no task is left, even if one has failed."""
        with self._workers.without_batches():
            self._wait(lambda: not self._running)

    def _wait(self, ready: Callable[[], bool]) -> None:
        with self.changed:
            wait_until(self._workers.clock, self.changed, ready)

    def _fail(self, error: Exception) -> None:
        with self.changing():
            self._error = self._error or error
