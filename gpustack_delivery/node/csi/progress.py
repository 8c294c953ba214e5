"""Tells a Pod, in Events, how its model's download goes and where the bytes came from.

kubelet's own Events cannot do that: it writes one only when a mount call fails, and pauses for up
to two minutes between calls. A volume has one progress Event, which is updated in place.
"""

from dataclasses import dataclass
from typing import Final

from gpustack_delivery.decisions.authorization import MountRequest
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.kube.events import NORMAL, WARNING
from gpustack_delivery.node.attempt_state import AttemptProgress
from gpustack_delivery.node.attempts import Attempts
from gpustack_delivery.node.csi.pod_events import PodEvents
from gpustack_delivery.ports import Clock
from gpustack_delivery.store.ledger.waiting_volumes import WaitingVolumes
from gpustack_delivery.waiting import BackgroundThread

_SAMPLE_SECONDS: Final = 2.0
"""When the download is first sampled, without an Event, so that the first Event has an estimate."""
_FIRST_SECONDS: Final = 3.0
_INTERVAL_SECONDS: Final = 25.0


@dataclass(slots=True)
class _Watched:
    request: MountRequest
    due: float
    held_bytes: int | None = None  # at the last sample


class ProgressEvents(BackgroundThread):
    """Records the progress and the outcome of each volume as Events on its Pod. Thread-safe."""

    def __init__(
        self, events: PodEvents, attempts: Attempts, waiting: WaitingVolumes, clock: Clock
    ) -> None:
        super().__init__("progress")
        self._events = events
        self._attempts = attempts
        self._waiting = waiting
        self._clock = clock
        self._watched: dict[str, _Watched] = {}

    def watch(self, request: MountRequest) -> None:
        """Record progress Events on a volume's Pod while it waits for a running download."""
        with self._changed:
            first = _Watched(request, self._clock.monotonic() + _SAMPLE_SECONDS)
            watched = self._watched.setdefault(request.resolved_target, first)
            watched.request = request
            self._changed.notify_all()

    def mounted(self, request: MountRequest, digest: str, since: float | None) -> None:
        """Record the Event of a successful mount.

        Args:
            since: the monotonic time at which the volume began to wait; None if it did not wait.
        """
        with self._changed:
            self._watched.pop(request.resolved_target, None)
        outcome = "was on the node already"
        if since is not None:
            waited_seconds = max(self._clock.monotonic() - since, 0.0)
            outcome = f"arrived in {_duration(waited_seconds)}"
            delivered = self._attempts.delivered(digest, since)
            if delivered is not None:
                outcome += f": {_origins(delivered)}"
        self._events.record(request, NORMAL, "ModelMounted", f"{request.artifact} {outcome}")
        ignored = request.ignored_attributes
        if ignored:
            self._events.record(request, WARNING, "UnknownAttribute", f"mounted, but {ignored}")

    def failed(self, request: MountRequest, why: str) -> None:
        """Warn a Pod in an Event with the failure details that the node's public status omits."""
        self._events.record(request, WARNING, "ModelFailed", f"{request.artifact}: {why}")

    def _run(self) -> None:
        while due := self._next_due():
            for watched in due:
                self._report(watched)

    def _next_due(self) -> list[_Watched]:
        """Wait until some volumes are due for a report and return them; [] after `stop`."""
        with self._changed:
            while not self._stopping:
                now = self._clock.monotonic()
                due = [watched for watched in self._watched.values() if watched.due <= now]
                if due:
                    return due
                delays = [watched.due - now for watched in self._watched.values()]
                self._clock.wait(self._changed, min(delays, default=None))
            return []

    def _report(self, watched: _Watched) -> None:
        request = watched.request
        now = self._clock.monotonic()
        target = request.resolved_target
        attempt = self._attempts.find(request.manifest_digest)
        if attempt is None or self._waiting.last_pending_at(target) is None:
            with self._changed:
                if watched.request is request:  # keep watching if a newer call has arrived
                    self._watched.pop(target, None)
            return
        progress = attempt.progress()
        needed = attempt.seconds_needed(now)
        before = watched.held_bytes
        watched.held_bytes = progress.downloaded_bytes
        if before is None:
            watched.due = now + _FIRST_SECONDS
            return
        watched.due = now + _INTERVAL_SECONDS
        outlook = None
        if progress.downloaded_bytes == before:
            outlook = "waiting for data"
        elif needed is not None:
            outlook = f"about {_duration(needed)} left"
        message = f"{request.artifact}: {_describe(progress, outlook, attempt.delay(now))}"
        self._events.record(request, NORMAL, "ModelDownloading", message, series=target)


def _describe(progress: AttemptProgress, outlook: str | None, delay: str | None) -> str:
    if progress.size_bytes is None:
        return delay or "listing the files"
    figures = f"{format_size(progress.downloaded_bytes)} of {format_size(progress.size_bytes)}"
    remark = delay or outlook
    if remark:
        return f"{figures}, {remark}"
    return figures


def _origins(progress: AttemptProgress) -> str:
    local = max((progress.size_bytes or 0) - progress.origin_bytes - progress.peer_bytes, 0)
    return (
        f"{format_size(progress.origin_bytes)} from the hub, "
        f"{format_size(progress.peer_bytes)} from "
        f"peers, {format_size(local)} from this node"
    )


def _duration(seconds: float) -> str:
    """Write a duration as kubectl does: `42s`, `1m42s`, `2h5m`."""
    minutes, rest = divmod(round(seconds), 60)
    if minutes >= 60:
        return f"{minutes // 60}h{minutes % 60}m"
    return f"{minutes}m{rest}s" if minutes else f"{rest}s"
