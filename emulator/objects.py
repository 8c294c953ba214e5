"""The object store, in place of etcd and the watch cache.

Every write increments one resourceVersion. Stored objects are immutable and shared with readers;
writers compare and swap. Each collection keeps its recent changes to serve watches and older lists;
anything before them is 410.
"""

import threading
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

import msgspec

from emulator.contracts import Json

CollectionKey = tuple[str, str]  # group, plural
HISTORY = 4096


class Event:
    """A watch event. Watches share one instance, so that it is encoded only once."""

    __slots__ = ("_line", "object", "type")

    def __init__(self, type_: str, object_: Json) -> None:
        self.type = type_
        self.object = object_
        self._line = b""

    def line(self) -> bytes:
        """Return the event as one JSON line; encoded at the first call."""
        if not self._line:
            self._line = encoded_event(self.type, self.object)
        return self._line


@dataclass(eq=False, slots=True)
class Change:
    """One write as watches see it.

    `object` is the state after it; for DELETED the last state, at the new version. `fields` caches
    the selectable fields of both states by apiVersion, and `events` what watches show of it, so
    that many watches compute and encode once.
    """

    type: str
    collection: CollectionKey
    key: str
    version: int
    previous: Json | None
    object: Json
    fields: dict[str, tuple[Mapping[str, str] | None, Mapping[str, str]]] = field(
        default_factory=dict
    )
    events: dict[tuple[str, str], Event] = field(default_factory=dict)

    @property
    def namespace(self) -> str:
        return self.key.partition("/")[0]

    def deleted_object(self) -> Json:
        """Return the object of a DELETED event: the previous state, at this version."""
        if self.type == "DELETED" or self.previous is None:
            return self.object
        return versioned(self.previous, self.version)


Listener = Callable[[Change | None], None]
Interest = tuple[str, str]  # a field that listeners select by, and its value
EVERYTHING: Interest = ("", "")
SELECTED_BY = ("metadata.name", "spec.nodeName")
"""The fields that watches are indexed by, so that a write need not visit every watch."""


def _interests(change: Change) -> Iterator[Interest]:
    for path in SELECTED_BY:
        part, name = path.split(".")
        for state in (change.object, change.previous):
            if state is not None:
                fields = state.get(part)  # The spec of a custom resource may have any type.
                yield (path, str(fields.get(name, "")) if isinstance(fields, dict) else "")


def encoded_event(type_: str, object_: Json) -> bytes:
    """Return one line of a watch stream."""
    return msgspec.json.encode({"type": type_, "object": object_}) + b"\n"


def versioned(object_: Json, version: int) -> Json:
    """Return a shallow copy of an object with another resourceVersion."""
    return {**object_, "metadata": {**object_["metadata"], "resourceVersion": str(version)}}


class ObjectCollection:
    """All objects of one resource, ordered as etcd orders their keys, and their latest changes."""

    def __init__(self, key: CollectionKey, version: int) -> None:
        self.key = key
        self.oldest = version  # a watch or list from before this version is too old
        self.keys: list[str] = []
        self.objects: dict[str, Json] = {}
        self.changes: deque[Change] = deque()
        self.written = False  # whether anything was written since the server began
        self._listeners: dict[Interest, list[Listener]] = {}

    def listen(self, interest: Interest, listener: Listener) -> None:
        """Subscribe to changes whose old or new object has the field value in `interest`."""
        self._listeners.setdefault(interest, []).append(listener)

    def unlisten(self, interest: Interest, listener: Listener) -> None:
        """Unsubscribe. Idempotent."""
        listeners = self._listeners.get(interest, [])
        if listener in listeners:
            listeners.remove(listener)
            if not listeners:
                del self._listeners[interest]

    @property
    def listener_count(self) -> int:
        return sum(map(len, self._listeners.values()))

    def record(self, change: Change) -> None:
        """Record a change and notify the listeners."""
        self.written = True
        self.changes.append(change)
        if len(self.changes) > HISTORY:
            self.oldest = self.changes.popleft().version
        for interest in dict.fromkeys((EVERYTHING, *_interests(change))):
            for listener in tuple(self._listeners.get(interest, ())):
                listener(change)

    def end(self) -> None:
        """Tell every listener that the collection is gone."""
        for listeners in tuple(self._listeners.values()):
            for listener in tuple(listeners):
                listener(None)

    def span(self, namespace: str, start: str = "") -> range:
        """Return the index range of a namespace's keys ("" for all), from `start` on."""
        low = 0
        high = len(self.keys)
        if namespace:
            low = bisect_left(self.keys, f"{namespace}/")
            high = bisect_left(self.keys, f"{namespace}0")  # "0" is the character after "/"
        if start:
            low = max(low, bisect_left(self.keys, start))
        return range(low, high)

    def since(self, version: int) -> Iterator[Change]:
        """Yield the changes in the history that are after a resourceVersion, in order."""
        start = bisect_right(self.changes, version, key=lambda change: change.version)
        for index in range(start, len(self.changes)):
            yield self.changes[index]

    def at(self, version: int) -> dict[str, Json]:
        """Return the objects as they were at a resourceVersion, by undoing later changes."""
        objects = dict(self.objects)
        for change in reversed(tuple(self.since(version))):
            if change.previous is None:
                objects.pop(change.key, None)
            else:
                objects[change.key] = change.previous
        return objects


class ObjectStore:
    """Stores all API objects in memory, by resource, under one resourceVersion counter.

    It is thread-safe, and its listeners must not block.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.changed = threading.Condition(self.lock)  # notified at each new version
        self.version = 1
        self.observers: list[Callable[[Change], None]] = []  # called for every change
        self._collections: dict[CollectionKey, ObjectCollection] = {}

    def open(self, key: CollectionKey) -> None:
        """Create a collection unless it exists."""
        with self.lock:
            if key not in self._collections:
                self._collections[key] = ObjectCollection(key, self.version)

    def drop(self, key: CollectionKey) -> None:
        """Remove a resource's collection of objects, which ends its watches."""
        with self.lock:
            collection = self._collections.pop(key, None)
            if collection is not None:
                collection.end()

    def collection(self, key: CollectionKey) -> ObjectCollection | None:
        """Return a collection; hold `lock` while looking into it."""
        return self._collections.get(key)

    def get(self, key: CollectionKey, namespace: str, name: str) -> Json | None:
        collection = self._collections.get(key)
        if not collection:
            return None
        return collection.objects.get(f"{namespace}/{name}")

    def all(self, key: CollectionKey, namespace: str = "") -> list[Json]:
        """Return every object of a collection, or of one namespace in it, in order."""
        with self.lock:
            collection = self._collections.get(key)
            if collection is None:
                return []
            return [collection.objects[collection.keys[i]] for i in collection.span(namespace)]

    def put(self, key: CollectionKey, object_: Json, expected: Json | None) -> Json | None:
        """Store an object; return it at its new version, None when another write came first.

        Args:
            key: the collection.
            object_: taken over; only its resourceVersion is set.
            expected: the stored dict, compared by identity; None for a create.
        """
        metadata = object_["metadata"]
        object_key = f"{metadata.get('namespace', '')}/{metadata['name']}"
        with self.lock:
            collection = self._collections.get(key)
            if collection is None or collection.objects.get(object_key) is not expected:
                return None
            self.version += 1
            metadata["resourceVersion"] = str(self.version)
            collection.objects[object_key] = object_
            if expected is None:
                insort(collection.keys, object_key)
                type_ = "ADDED"
            else:
                type_ = "MODIFIED"
            self._publish(
                collection, Change(type_, key, object_key, self.version, expected, object_)
            )
            return object_

    def remove(self, key: CollectionKey, expected: Json) -> Json | None:
        """Delete an object and return its last state, or None if another write came first."""
        metadata = expected["metadata"]
        object_key = f"{metadata.get('namespace', '')}/{metadata['name']}"
        with self.lock:
            collection = self._collections.get(key)
            if collection is None or collection.objects.get(object_key) is not expected:
                return None
            self.version += 1
            del collection.objects[object_key]
            del collection.keys[bisect_left(collection.keys, object_key)]
            gone = versioned(expected, self.version)
            self._publish(
                collection, Change("DELETED", key, object_key, self.version, expected, gone)
            )
            return gone

    def rewrite(self, key: CollectionKey, change: Callable[[Json], Json]) -> None:
        """Transform all objects of a collection without new versions or events."""
        with self.lock:
            collection = self._collections.get(key)
            if collection is not None:
                collection.objects = {
                    object_key: change(object_)
                    for object_key, object_ in collection.objects.items()
                }

    def compact(self) -> None:
        """Drop the change history, so that older resourceVersions get 410 Expired."""
        with self.lock:
            for collection in self._collections.values():
                collection.changes.clear()
                collection.oldest = self.version

    def mark_restarted(self) -> None:
        """Forget which resources have been written since the server's start.

        Up to Kubernetes 1.32, their watches then get no bookmarks until the next write.
        """
        with self.lock:
            for collection in self._collections.values():
                collection.written = False

    def _publish(self, collection: ObjectCollection, change: Change) -> None:
        collection.record(change)
        for observer in self.observers:
            observer(change)
        self.changed.notify_all()
