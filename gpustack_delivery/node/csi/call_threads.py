"""The gRPC server's thread pool, in which a waiting call does not block other calls.

A fixed pool fills up when enough Pods wait for their models, which blocks unmounts. A pool that
grows on demand raises in gRPC's dispatch thread when the system is out of threads, which kills the
server. So all threads start up front, and a call adds one before it waits.
"""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from functools import partial
from itertools import count
from queue import SimpleQueue
from typing import Any

from gpustack_delivery.errors import HostError
from gpustack_delivery.host.threads import start


class CallThreads(Executor):
    """An executor that keeps `size` threads for calls that are not waiting.

    Raises:
        HostError: the threads cannot be started.
    """

    def __init__(self, size: int, name: str) -> None:
        self._name = name
        self._numbers = count()
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None ends a thread
        self._lock = threading.Lock()
        self._threads: set[threading.Thread] = set()
        try:
            for _ in range(size):
                self._add()
        except HostError:
            self.shutdown()
            raise

    def submit(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Queue a call."""
        future: Future[Any] = Future()
        self._calls.put(partial(_run_call, future, partial(call, *args, **kwargs)))
        return future

    @contextmanager
    def extra_thread(self) -> Iterator[None]:
        """Grow the pool by one thread while the calling thread waits.

        Raises:
            HostError: the system has none left, so the caller must not wait.
        """
        self._add()
        try:
            yield
        finally:
            self._calls.put(None)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - Executor's
        """End the threads when the calls that were submitted are done."""
        with self._lock:
            threads = list(self._threads)
        for _ in threads:
            self._calls.put(None)
        if wait:
            for thread in threads:
                thread.join()

    def _add(self) -> None:
        name = f"{self._name}_{next(self._numbers)}"
        thread = threading.Thread(target=self._run, name=name, daemon=True)
        with self._lock:
            start(thread)
            self._threads.add(thread)

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
        with self._lock:
            self._threads.discard(threading.current_thread())


def _run_call(future: Future[Any], call: Callable[[], Any]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(call())
    except BaseException as error:  # noqa: BLE001 - a future holds whatever its call raised
        future.set_exception(error)
