"""A secondary index for an informer: artifacts by digest, consumers by artifact."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterable
from typing import Generic, TypeVar

from gpustack_delivery.informer import Key

T = TypeVar("T")
N = TypeVar("N", bound=Hashable)


class KeyIndex(Generic[T, N]):
    """Maps index values to the keys of objects; thread-safe.

    Args:
        names: returns an object's index values.
    """

    def __init__(self, names: Callable[[Key, T], Iterable[N]]) -> None:
        self._names = names
        self._lock = threading.Lock()
        self._keys: dict[N, set[Key]] = {}

    def changed(self, key: Key, old: T | None, new: T | None) -> set[N]:
        """Apply an informer event; return the index values that were added or removed."""
        before = set() if old is None else set(self._names(key, old))
        after = set() if new is None else set(self._names(key, new))
        with self._lock:
            for name in before - after:
                self._keys[name].discard(key)
                if not self._keys[name]:
                    del self._keys[name]
            for name in after - before:
                self._keys.setdefault(name, set()).add(key)
        return before ^ after

    def keys(self, name: N) -> set[Key]:
        """Return the keys of the objects with this index value."""
        with self._lock:
            return set(self._keys.get(name, ()))
