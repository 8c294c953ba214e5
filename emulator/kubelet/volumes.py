"""Reconciles the desired and actual state of one volume, on a thread while there is work.

Setup and teardown are retried until they succeed; the backoff of one does not delay the other.
After a call with an unknown outcome the volume is uncertain, and is torn down although it was never
published.
"""

import threading
from collections.abc import Callable
from enum import Enum

from emulator.contracts import Clock, Json
from emulator.kubelet.backoff import Backoff
from emulator.kubelet.calls import CallCancelled
from emulator.kubelet.publishing import Publisher, StateAfterFailure, VolumeError, VolumePath

_TICK_SECONDS = 0.1
_REPUBLISH_SECONDS = (0.7, 0.9, 62.3, 70.1)
"""The intervals of requiresRepublish; the last one repeats."""


class VolumeState(Enum):
    """The actual state of a volume."""

    ABSENT = "absent"
    UNCERTAIN = "uncertain"
    PUBLISHED = "published"


class Volume:
    """Sets up or tears down one volume of a Pod on a thread, retrying until it succeeds.

    `changed` is called after each try, without a lock.
    """

    def __init__(
        self,
        publisher: Publisher,
        paths: VolumePath,
        clock: Clock,
        changed: Callable[[], None],
        *,
        state: VolumeState = VolumeState.ABSENT,
    ) -> None:
        self.paths = paths
        self._publisher = publisher
        self._clock = clock
        self._notify = changed
        self._condition = threading.Condition()
        self._state = state
        self._wanted: tuple[Json, Json, Callable[[str], None]] | None = None
        self._backoff = Backoff(_TICK_SECONDS, clock.monotonic())
        self._republish_at: float | None = None
        self._republished = 0
        self._calling = False
        self._stopped = False
        self._thread: threading.Thread | None = None

    @property
    def state(self) -> VolumeState:
        with self._condition:
            return self._state

    @property
    def absent(self) -> bool:
        """Return whether the volume is certainly unmounted and no CSI call is in flight."""
        with self._condition:
            return self._state is VolumeState.ABSENT and not self._calling

    def want(self, pod: Json, volume: Json, failed: Callable[[str], None]) -> None:
        """Have the volume set up in the background; `failed` gets each failed attempt's error."""
        with self._condition:
            self._wanted = (pod, volume, failed)
            self._work()

    def release(self) -> None:
        with self._condition:
            self._wanted = None
            self._work()

    def stop(self) -> None:
        """Stop retrying the setup or teardown, and leave the volume as it is."""
        with self._condition:
            self._stopped = True
            self._condition.notify_all()
            thread = self._thread
        if thread is not None:
            thread.join()

    def _work(self) -> None:
        """Wake or start the volume's setup and teardown thread. The caller holds `_condition`."""
        self._condition.notify_all()
        if self._thread is None and not self._stopped:
            name = f"volume:{self.paths.pod_uid}/{self.paths.volume}"
            self._thread = threading.Thread(target=self._run, name=name, daemon=True)
            self._thread.start()

    def _run(self) -> None:
        try:
            while operation := self._next():
                self._attempt(operation)
        except CallCancelled:
            return

    def _next(self) -> str:
        """Wait until "set up" or "take down" is due and return it; "" ends the thread."""
        with self._condition:
            while not self._stopped:
                operation, seconds = self._due()
                if operation and seconds <= 0:
                    self._calling = True
                    return operation
                if not operation:
                    self._thread = None
                    return ""
                self._clock.wait(self._condition, seconds)
            return ""

    def _due(self) -> tuple[str, float]:
        """Return the next operation ("" for none) and the seconds until it is due."""
        now = self._clock.monotonic()
        if self._wanted is None:
            if self._state is VolumeState.ABSENT:
                return "", 0.0
            return "take down", self._backoff.seconds_left("take down", now)
        wait = self._backoff.seconds_left("set up", now)
        if self._state is not VolumeState.PUBLISHED:
            return "set up", wait
        if self._republish_at is None:
            return "", 0.0
        return "set up", max(wait, self._republish_at - now)

    def _attempt(self, operation: str) -> None:
        with self._condition:
            wanted = self._wanted
            before = self._state
        failure: VolumeError | None = None
        try:
            if operation == "take down":
                self._publisher.tear_down(self.paths)
            elif wanted is not None:
                mounted = before is VolumeState.PUBLISHED
                self._publisher.set_up(wanted[0], wanted[1], self.paths, mounted=mounted)
        except VolumeError as error:
            failure = error
        if failure is not None and operation == "set up" and wanted is not None:
            wanted[2](str(failure))
        with self._condition:
            self._calling = False
            # A release can come between the choice of a setup and its start.
            skipped = operation == "set up" and wanted is None
            if not skipped:
                self._record_result(operation, failure)
        self._notify()

    def _record_result(self, operation: str, failure: VolumeError | None) -> None:
        """Update state and timers after a setup or teardown. The caller holds `_condition`."""
        now = self._clock.monotonic()
        if failure is not None:
            self._backoff.failed(operation, now)
            if failure.after is StateAfterFailure.UNCERTAIN and self._state is VolumeState.ABSENT:
                self._state = VolumeState.UNCERTAIN
            elif (
                failure.after is StateAfterFailure.NOT_MOUNTED
                and self._state is VolumeState.UNCERTAIN
            ):
                self._state = VolumeState.ABSENT
            return
        self._backoff.succeeded()
        if operation == "set up":
            self._state = VolumeState.PUBLISHED
        else:
            self._state = VolumeState.ABSENT
        self._republish_at = None
        if self._wanted is not None and self._publisher.republishes(self._wanted[1]):
            gap = _REPUBLISH_SECONDS[min(self._republished, len(_REPUBLISH_SECONDS) - 1)]
            self._republish_at = now + gap
            self._republished += 1
