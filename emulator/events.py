"""An event recorder with client-go's deduplication, aggregation and rate limit.

A repeated event increments the count of the first. Ten events about one object that differ only in
their message are combined into one. A source may write 25 events per object, then one every five
minutes. This decides how a series of progress messages looks in a cluster.
"""

import threading
from collections.abc import Mapping
from dataclasses import dataclass, field

from emulator.client import Client
from emulator.contracts import Clock, Json
from emulator.errors import ApiError
from emulator.timestamps import time

_SIMILAR = 10
_SIMILAR_SECONDS = 600.0
_BURST = 25.0
_REFILL_PER_SECOND = 1 / 300
_COMBINED = "(combined from similar events): "

Key = tuple[str, ...]


@dataclass(slots=True)
class _Similar:
    """The recent messages of Events with the same object, type and reason."""

    messages: list[str] = field(default_factory=list)
    latest: float = float("-inf")


@dataclass(slots=True)
class _TokenBucket:
    """The token bucket that rate-limits one component's Events about one object."""

    left: float
    since: float


class Recorder:
    """Writes one component's events."""

    def __init__(self, client: Client, clock: Clock, component: str, host: str = "") -> None:
        """`component` and `host` are the source of the events."""
        self._client = client
        self._clock = clock
        self._source = {"component": component}
        if host:
            self._source["host"] = host
        self._host = host
        self._lock = threading.Lock()
        self._similar: dict[Key, _Similar] = {}
        self._written: dict[Key, Json] = {}
        self._buckets: dict[str, _TokenBucket] = {}

    def normal(self, obj: Json, reason: str, message: str, field_path: str = "") -> None:
        self._record("Normal", self._reference(obj, field_path), reason, message)

    def warning(self, obj: Json, reason: str, message: str, field_path: str = "") -> None:
        self._record("Warning", self._reference(obj, field_path), reason, message)

    def _reference(self, obj: Json, field_path: str) -> Json:
        """Return an event's involvedObject."""
        metadata = obj["metadata"]
        parts = {
            "apiVersion": obj.get("apiVersion", "v1"),
            "kind": obj.get("kind", "Pod"),
            "namespace": metadata.get("namespace", ""),
            "name": metadata["name"],
            "uid": metadata.get("uid", ""),
            "resourceVersion": metadata.get("resourceVersion", ""),
            "fieldPath": field_path,
        }
        return {key: value for key, value in parts.items() if value}

    def _record(self, kind: str, involved: Json, reason: str, message: str) -> None:
        now = self._clock.now()
        with self._lock:
            alike = (
                kind,
                reason,
                *(involved.get(part, "") for part in ("kind", "namespace", "name", "uid")),
            )
            key, message = self._combined(alike, message, now)
            key = (*key, involved.get("fieldPath", ""))
            earlier = self._written.get(key)
            if not self._allowed(f"{involved.get('uid')}/{involved['name']}", now):
                return
            try:
                if earlier is not None:
                    self._written[key] = self._count(earlier, message, now)
                else:
                    self._written[key] = self._write(kind, involved, reason, message)
            except ApiError:
                # Events are best effort; the namespace may be terminating.
                self._written.pop(key, None)

    def _combined(self, alike: Key, message: str, now: float) -> tuple[Key, str]:
        """Return an event's deduplication key and message, after combining similar events."""
        record = self._similar.get(alike)
        if record is None or now - record.latest > _SIMILAR_SECONDS:
            record = self._similar[alike] = _Similar()
        if message not in record.messages:
            record.messages.append(message)
        record.latest = now
        if len(record.messages) < _SIMILAR:
            return (*alike, message), message
        record.messages.pop(0)
        return alike, _COMBINED + message

    def _allowed(self, subject: str, now: float) -> bool:
        bucket = self._buckets.setdefault(subject, _TokenBucket(_BURST, now))
        refilled = bucket.left + (now - bucket.since) * _REFILL_PER_SECOND
        bucket.left = min(refilled, _BURST)
        bucket.since = now
        if bucket.left < 1:
            return False
        bucket.left -= 1
        return True

    def _count(self, earlier: Json, message: str, now: float) -> Json:
        """Increment an event's count, or recreate the event if it was deleted."""
        metadata = earlier["metadata"]
        changes: Mapping[str, object] = {
            "count": earlier["count"] + 1,
            "lastTimestamp": time(now),
            "message": message,
        }
        try:
            return self._client.patch(
                "v1", "Event", metadata["name"], changes, namespace=metadata["namespace"]
            )
        except ApiError as error:
            if error.code != 404:
                raise
            involved = earlier["involvedObject"]
            return self._write(earlier["type"], involved, earlier["reason"], message)

    def _write(self, kind: str, involved: Json, reason: str, message: str) -> Json:
        now = self._clock.now()
        event: Json = {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": "", "namespace": involved.get("namespace") or "default"},
            "involvedObject": involved,
            "reason": reason,
            "message": message,
            "source": self._source,
            "firstTimestamp": time(now),
            "lastTimestamp": time(now),
            "count": 1,
            "type": kind,
            "reportingComponent": self._source["component"],
            "reportingInstance": self._host,
        }
        moment = int(now * 1e9)  # the name's suffix, incremented if the name is taken
        while True:
            event["metadata"]["name"] = f"{involved['name']}.{moment:x}"
            try:
                return self._client.create(event)
            except ApiError as error:
                if error.reason != "AlreadyExists":
                    raise
            moment += 1
