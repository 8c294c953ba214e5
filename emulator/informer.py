"""An informer (list, watch, relist) and a base class for controllers that use it."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping

from emulator.client import Client, Watch
from emulator.clock import wait_until
from emulator.contracts import Clock, Json, ListOptions, Target, copied


class Informer:
    """Calls `on_event` with the event type and the object, on its own thread.

    After a relist it reports the differences, deleted objects in their last known state.
    """

    def __init__(
        self,
        client: Client,
        kind: tuple[str, str],
        on_event: Callable[[str, Json], None],
        *,
        name: str,
        namespace: str = "",
        fields: str = "",
    ) -> None:
        self._client = client
        self._kind = kind
        self._on_event = on_event
        self._namespace = namespace
        self._fields = fields
        self._known: dict[str, Json] = {}
        self._lock = threading.Lock()
        self._stopped = False
        self._watch: Watch | None = None
        self._before: Callable[[Mapping[str, Json]], None] | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self, before: Callable[[Mapping[str, Json]], None] | None = None) -> None:
        """Start the informer's thread; `before` gets the first list, by uid, before any event."""
        self._before = before
        self._thread.start()

    def stop(self) -> None:
        """Stop and join the thread."""
        with self._lock:
            self._stopped = True
            watch = self._watch
        if watch is not None:
            watch.close()
        self._thread.join()

    def _run(self) -> None:
        while (watch := self._open()) is not None:
            for kind, obj in watch:
                if kind == "ERROR":
                    break
                self._notify(kind, obj)

    def _open(self) -> Watch | None:
        """Relist, emit events for what changed, and open a watch; return None when stopped."""
        api_version, kind = self._kind
        target = Target(self._client.api.resource_of(api_version, kind), self._namespace)
        page = self._client.api.list(target, ListOptions(field_selector=self._fields))
        if not self._stopped:
            self._compare({obj["metadata"]["uid"]: copied(obj) for obj in page.items})
        options = ListOptions(field_selector=self._fields, resource_version=page.resource_version)
        with self._lock:
            if self._stopped:
                return None
            self._watch = self._client.watch(
                api_version, kind, namespace=self._namespace, options=options
            )
            return self._watch

    def _compare(self, found: Mapping[str, Json]) -> None:
        """Emit an event for each difference between the known objects and a fresh list."""
        if self._before is not None:
            self._before(found)
            self._before = None
        for uid in self._known.keys() - found.keys():
            self._notify("DELETED", self._known[uid])
        for uid, obj in found.items():
            known = self._known.get(uid)
            if known is None:
                self._notify("ADDED", obj)
            elif known["metadata"]["resourceVersion"] != obj["metadata"]["resourceVersion"]:
                self._notify("MODIFIED", obj)

    def _notify(self, kind: str, obj: Json) -> None:
        uid = obj["metadata"]["uid"]
        if kind == "DELETED":
            self._known.pop(uid, None)
        else:
            self._known[uid] = obj
        self._on_event(kind, obj)


class InformerController(ABC):
    """The base of a controller whose thread reconciles after informer events and on a timer."""

    def __init__(self, clock: Clock, name: str, *informers: Informer) -> None:
        """The informers' event handlers must call `_wake` while holding `_condition`."""
        self._clock = clock
        self._condition = threading.Condition()
        self._dirty = self._stopped = False
        self._informers = informers
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        for informer in self._informers:
            informer.start()
        self._thread.start()

    def stop(self) -> None:
        with self._condition:
            self._stopped = True
            self._condition.notify_all()
        for informer in self._informers:
            informer.stop()
        self._thread.join()

    def _wake(self) -> None:
        self._dirty = True
        self._condition.notify_all()

    def _run(self) -> None:
        due: float | None = None
        while True:
            with self._condition:
                left = None
                if due is not None:
                    left = due - self._clock.monotonic()
                wait_until(self._clock, self._condition, lambda: self._stopped or self._dirty, left)
                if self._stopped:
                    return
                self._dirty = False
            due = self._reconcile()

    @abstractmethod
    def _reconcile(self) -> float | None:
        """Reconcile; return the monotonic time of the next resync, if any."""
