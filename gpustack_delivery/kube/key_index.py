"""A secondary index for an informer: artifacts by digest, consumers by artifact."""

import threading
from collections.abc import Callable, Hashable, Iterable

from gpustack_delivery.kube.informer import Key


class KeyIndex[T, V: Hashable]:
    """Maps index values to the keys of objects; thread-safe.

    Args:
        values: returns an object's index values.
    """

    def __init__(self, values: Callable[[Key, T], Iterable[V]]) -> None:
        self._values = values
        self._lock = threading.Lock()
        self._keys: dict[V, set[Key]] = {}

    def changed(self, key: Key, old: T | None, new: T | None) -> set[V]:
        """Apply an informer event; return the index values that were added or removed."""
        before = self._values_of(key, old)
        after = self._values_of(key, new)
        with self._lock:
            for value in before - after:
                self._keys[value].discard(key)
                if not self._keys[value]:
                    del self._keys[value]
            for value in after - before:
                self._keys.setdefault(value, set()).add(key)
        return before ^ after

    def keys(self, value: V) -> set[Key]:
        """Return the keys of the objects with this index value."""
        with self._lock:
            return set(self._keys.get(value, ()))

    def _values_of(self, key: Key, record: T | None) -> set[V]:
        if record is None:
            return set()
        return set(self._values(key, record))
