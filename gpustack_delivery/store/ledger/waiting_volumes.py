"""The volumes whose Pods are waiting for a download, in memory and on disk.

After a restart, these records tell the plugin which downloads to resume and which mount calls are
retries. A record is written when a volume's mount call is first answered as pending. It is removed
when the volume is mounted or unmounted, or gets a final error. At startup, a record is dropped if
kubelet has removed the volume's folder.

The records only make resuming faster, so a failed write is logged and does not fail the call.
"""

import threading
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.decisions.authorization import AccessType, MountRequest
from gpustack_delivery.errors import as_host_error
from gpustack_delivery.host.paths import glob, is_dir
from gpustack_delivery.ports import Clock, Disk
from gpustack_delivery.store.files import (
    log_host_error,
    record_name,
    remove_record,
    try_read_record,
    write_record,
)
from gpustack_delivery.store.layout import CacheRoot

_FIELDS: Final = {
    "volumeID": "volume_id",
    "targetPath": "resolved_target",
    "podNamespace": "pod_namespace",
    "podName": "pod_name",
    "podUID": "pod_uid",
    "artifact": "artifact",
    "artifactUID": "artifact_uid",
    "manifestDigest": "manifest_digest",
}
_SINCE: Final = "waitingSinceMonotonic"
"""The JSON key for the monotonic time at which a volume began to wait.

That clock continues across a restart of the plugin. A reboot resets it, and the wait is then
measured as shorter than it was.
"""
_REMEMBERED_FAILURES: Final = 1000


@dataclass(frozen=True, slots=True)
class _Wait:
    """A volume that waits for a download, with the monotonic times of its first and last call."""

    request: MountRequest
    since: float
    last_pending_at: float


class WaitingVolumes:
    """The volumes on one node whose mount waits for a download. Thread-safe.

    `_lock` guards `_waits` and `_failed_at`. The files are written and removed outside the lock.
    """

    def __init__(self, root: CacheRoot, disk: Disk) -> None:
        self._folder = root.waiting
        self._disk = disk
        self._lock = threading.Lock()
        self._waits: dict[str, _Wait] = {}
        self._failed_at: dict[str, float] = {}  # monotonic, oldest first

    def load(self) -> None:
        """Load the waiting volumes from disk, and delete invalid ones and those of deleted Pods."""
        for path in glob(self._folder, "*.json"):
            wait = _read(path)
            if wait is None or not is_dir(Path(wait.request.target).parent, if_unknown=True):
                with log_host_error("record of a waiting volume not removed"):
                    remove_record(path)
                continue
            with self._lock:
                self._waits.setdefault(wait.request.resolved_target, wait)

    def mark_pending(self, request: MountRequest, clock: Clock) -> None:
        """Record that a mount call has just found its download pending."""
        target = request.resolved_target
        now = clock.monotonic()
        with self._lock:
            known = self._waits.get(target)
            is_new = True
            since = now
            if known is not None and known.request.manifest_digest == request.manifest_digest:
                is_new = False
                since = min(known.since, now)
            self._waits[target] = _Wait(request, since, now)
        if is_new:
            with log_host_error("waiting volume not recorded"):
                with as_host_error("a folder cannot be made"):  # the layout does not require it
                    self._folder.mkdir(mode=0o700, exist_ok=True)
                record = _to_wire(request) | {_SINCE: since}
                write_record(self._path(target), record, self._disk)

    def mark_failed(self, target: str, clock: Clock) -> None:
        """Note when a volume's mount was refused or failed, and stop counting it as waiting.

        kubelet does not unpublish a volume after such an error.
        """
        self.forget(target)
        with self._lock:
            self._failed_at.pop(target, None)
            self._failed_at[target] = clock.monotonic()
            if len(self._failed_at) > _REMEMBERED_FAILURES:
                oldest = next(iter(self._failed_at))
                del self._failed_at[oldest]

    def last_failed_at(self, target: str) -> float | None:
        """Return the monotonic time at which a volume's mount was last refused or failed."""
        with self._lock:
            return self._failed_at.get(target)

    def last_pending_at(self, target: str) -> float | None:
        """Return the monotonic time at which a volume's mount call was last told to retry.

        It is -inf if that was before the plugin started, and None if the volume is not waiting.
        """
        with self._lock:
            known = self._waits.get(target)
        return known.last_pending_at if known else None

    def forget(self, target: str) -> float | None:
        """Remove a volume's record. Return when its wait began, or None if it was not waiting."""
        with self._lock:
            known = self._waits.pop(target, None)
        if known is None:
            return None
        with log_host_error("record of a waiting volume not removed"):
            remove_record(self._path(target))
        return known.since

    def forget_digest(self, digest: str) -> None:
        """Forget the volumes of an abandoned download, which kubelet has never unpublished."""
        for request in self.requests():
            if request.manifest_digest == digest:
                self.forget(request.resolved_target)

    def requests(self, since: float = -inf) -> tuple[MountRequest, ...]:
        """Return the last mount request of every volume that was pending at or after `since`."""
        with self._lock:
            return tuple(
                wait.request for wait in self._waits.values() if wait.last_pending_at >= since
            )

    def count_pods(self) -> int:
        """Return how many Pods wait for a download."""
        return len({request.pod_uid for request in self.requests()})

    def _path(self, target: str) -> Path:
        return self._folder / record_name(target)


def _to_wire(request: MountRequest) -> Json:
    """Return a mount request as JSON, with only the `_FIELDS`, so that no credential is written.

    Rule: NS-DL-22.
    """
    return {key: getattr(request, field) for key, field in _FIELDS.items()}


def _read(path: Path) -> _Wait | None:
    """Read a waiting volume's file; None if unusable. Its request must be authorized again."""
    record = try_read_record(path) or {}
    fields = {field: record.get(key) for key, field in _FIELDS.items()}
    if not all(isinstance(value, str) for value in fields.values()):
        return None
    target = str(fields["resolved_target"])
    request = MountRequest(target=target, access=AccessType.MOUNT, ephemeral=True, **fields)  # type: ignore[arg-type]  # all are strings
    since = record.get(_SINCE)
    if not isinstance(since, int | float):
        since = inf  # the wait then counts from the next call
    return _Wait(request, since, last_pending_at=-inf)
