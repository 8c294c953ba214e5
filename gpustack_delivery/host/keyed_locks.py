"""Locks by name, such as one for each mount target or each digest."""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from weakref import WeakValueDictionary

type Waiting = Callable[[], AbstractContextManager[None]]
"""Returns a context manager that a thread enters before a long wait. A server uses it to keep
serving other calls while this thread is blocked.
"""


class KeyedLocks:
    """One lock per name, created on demand. Thread-safe.

    `_lock` guards only the table of locks. The table's references are weak, so a name's lock
    disappears once no thread holds it or waits for it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()

    @contextmanager
    def locked(self, name: str, waiting: Waiting = nullcontext) -> Iterator[None]:
        """Hold a name's lock. If another thread holds it, wait inside the `waiting` context."""
        with self._lock:
            lock = self._locks.setdefault(name, threading.Lock())
        with ExitStack() as held:
            if lock.acquire(blocking=False):
                held.callback(lock.release)
            else:
                with waiting():
                    held.enter_context(lock)
            yield
