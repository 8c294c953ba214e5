"""Watches: events, bookmarks, streaming lists and timeouts.

Under the store's lock a watch only enqueues the change; its reader encodes it. The encoded line is
cached on the change and shared by all watches.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping

from emulator.contracts import Json, ListOptions, Target
from emulator.errors import expired
from emulator.kinds.kind import Kind
from emulator.objects import Change, Event, ObjectCollection, encoded_event
from emulator.reads import check_list_options, parsed_version
from emulator.selectors import Selection, selectable_fields, selection
from emulator.state import State, collection_of

DEFAULT_TIMEOUT_SECONDS = 3600.0
_BOOKMARK_HEARTBEATS = 6
BOOKMARK_BEFORE_END_SECONDS = 2.0
INITIAL_END = "k8s.io/initial-events-end"


class ServerWatch:
    """An open watch: iterate it on one thread, close it from any."""

    def __init__(
        self,
        state: State,
        target: Target,
        options: ListOptions,
        on_close: Callable[[ServerWatch], None] = lambda _: None,
    ) -> None:
        check_list_options(options, watch=True)
        self._state = state
        self._target = target
        self._options = options
        self._kind = state.kind(target.resource)
        self._selection = selection(self._kind, options.label_selector, options.field_selector)
        self._interest = self._selection.interest
        self._on_close = on_close
        self._wake = threading.Condition()
        self._queue: deque[Event] = deque()
        self._finished = False
        self._after = 0
        self._collection: ObjectCollection | None = None
        timeout = options.timeout_seconds or DEFAULT_TIMEOUT_SECONDS
        self._deadline = state.clock.monotonic() + timeout
        version = parsed_version(options.resource_version, "resourceVersion")
        with state.store.lock:
            self._open(version)

    def _open(self, version: int) -> None:
        """Queue the initial or missed events and subscribe; the caller holds the store's lock.

        If the resourceVersion is too old, this queues a 410 error and ends the watch instead.
        """
        store = self._state.store
        collection = store.collection(collection_of(self._target.resource))
        if collection is None:
            raise self._state.registry.missing(
                self._target.resource.group, self._target.resource.version
            )
        initial = self._options.send_initial_events
        if initial or (initial is None and not version):
            self._after = store.version
            self._snapshot(collection)
            if initial and self._options.allow_watch_bookmarks:
                self._queue.append(self._bookmark({INITIAL_END: "true"}))
        elif version and version < collection.oldest:
            text = f"too old resource version: {version} ({collection.oldest})"
            self._queue.append(Event("ERROR", expired(text).status))
            self._finished = True
            return
        else:
            self._after = version or store.version
            for change in collection.since(self._after):
                self._enqueue(change)
        self._collection = collection
        collection.listen(self._interest, self._on_change)

    def _snapshot(self, collection: ObjectCollection) -> None:
        for index in collection.span(self._target.namespace):
            object_ = self._kind.convert(collection.objects[collection.keys[index]])
            if not self._selection or self._selection.matches(object_):
                self._queue.append(Event("ADDED", object_))

    def _on_change(self, change: Change | None) -> None:
        """Queue a change's event, under the store's lock. None ends the watch of a removed CRD."""
        with self._wake:
            if change is None:
                self._finished = True
            elif change.version > self._after:
                self._enqueue(change)
            if self._finished or self._queue:
                self._wake.notify_all()

    def _enqueue(self, change: Change) -> None:
        if self._target.namespace and change.namespace != self._target.namespace:
            return
        if not self._selection:
            type_ = change.type
            deleted_object = False
        else:
            now, before = _selected(self._selection, self._kind, change)
            if not now and not before:
                return
            deleted_object = not now
            if deleted_object:
                type_ = "DELETED"
            elif before:
                type_ = "MODIFIED"
            else:
                type_ = "ADDED"
        # A watch with a selector shows another state in a DELETED event, so it has its own key.
        variant = f"{type_}!" if deleted_object else type_
        key = (variant, self._target.resource.api_version)
        event = change.events.get(key)
        if event is None:
            object_ = change.object
            if deleted_object:
                object_ = change.deleted_object()
            event = Event(type_, self._kind.convert(object_))
            change.events[key] = event
        self._queue.append(event)

    def _bookmark(self, annotations: Mapping[str, str]) -> Event:
        resource = self._target.resource
        metadata: Json = {"resourceVersion": str(self._state.store.version)}
        if annotations:
            metadata["annotations"] = dict(annotations)
        body = {"kind": resource.kind, "apiVersion": resource.api_version, "metadata": metadata}
        return Event("BOOKMARK", body)

    def __iter__(self) -> Iterator[Event]:
        """Yield events until the watch times out, is closed, or its resource goes away."""
        clock = self._state.clock
        bookmark_at = self._next_bookmark()
        try:
            while True:
                with self._wake:
                    while not self._queue and not self._finished:
                        now = clock.monotonic()
                        if now >= min(self._deadline, bookmark_at):
                            break
                        clock.wait(self._wake, min(self._deadline, bookmark_at) - now)
                    if self._queue:
                        event = self._queue.popleft()
                    elif self._finished or clock.monotonic() >= self._deadline:
                        return
                    else:
                        event = None
                if event is None:
                    bookmark_at = self._next_bookmark()
                    event = self._due_bookmark()
                if event is not None:
                    yield event
        finally:
            self.close()

    def _next_bookmark(self) -> float:
        if not self._options.allow_watch_bookmarks:
            return self._deadline
        now = self._state.clock.monotonic()
        last = self._deadline - BOOKMARK_BEFORE_END_SECONDS
        pause = _BOOKMARK_HEARTBEATS * self._state.heartbeat_seconds
        if last > now:
            return min(now + pause, last)
        return min(now + pause, self._deadline)

    def _due_bookmark(self) -> Event | None:
        """Return a bookmark, or None if events are queued or the watch should not get one."""
        with self._state.store.lock, self._wake:
            if self._queue or self._finished or not self._sends_bookmarks():
                return None
            return self._bookmark({})

    def _sends_bookmarks(self) -> bool:
        """Return whether bookmarks are sent; up to 1.32 only after the resource's first write."""
        if self._state.features.bookmarks_before_first_write:
            return True
        return self._collection is not None and self._collection.written

    def close(self) -> None:
        """End the watch. Thread-safe and idempotent."""
        with self._state.store.lock:
            if self._collection is not None:
                self._collection.unlisten(self._interest, self._on_change)
        with self._wake:
            self._finished = True
            self._wake.notify_all()
        self._on_close(self)


def _selected(chosen: Selection, kind: Kind, change: Change) -> tuple[bool, bool]:
    """Return whether the selectors match an object after a change, and before it."""
    api_version = kind.resource.api_version
    fields = change.fields.get(api_version)
    if fields is None:
        before = change.previous and selectable_fields(kind, kind.convert(change.previous))
        fields = (before or None, selectable_fields(kind, kind.convert(change.object)))
        change.fields[api_version] = fields
    now = change.type != "DELETED" and chosen.matches(change.object, fields[1])
    before_matches = change.previous is not None and chosen.matches(change.previous, fields[0])
    return now, before_matches


class WatchBody:
    """The HTTP body of a watch. `close` is thread-safe and idempotent."""

    def __init__(
        self,
        stream: ServerWatch,
        shape: Callable[[Json], Json] | None,
        encode: Callable[[str, Json], bytes] = encoded_event,
    ) -> None:
        """Wrap an open watch; `shape` converts each event's object before it is encoded.

        Without `shape`, watches share the encoded events.
        """
        self._stream = stream
        self._events = iter(stream)
        self._shape = shape
        self._encode = encode

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        event = next(self._events)
        if self._shape is None:
            return event.line()
        if event.type == "ERROR":
            return self._encode(event.type, event.object)
        return self._encode(event.type, self._shape(event.object))

    def close(self) -> None:
        self._stream.close()
