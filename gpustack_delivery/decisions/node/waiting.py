"""Decides how long a mount call waits for its download before it returns the progress.

kubelet allows a call two minutes. After each failed call it pauses, and this backoff doubles from
half a second to about two minutes. If the download ends during a pause, the Pod waits for nothing
until the next call. Long calls mean fewer failures, and so shorter pauses. But kubelet does not
cancel the call of a deleted Pod, so a long call also delays the Pod's deletion.

A call therefore normally waits for 30 seconds at most. Once the pauses are long, calls are
shortened so that the download is expected to end during a later call. A call waits beyond 30
seconds only if the download would otherwise end during the next pause.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

DEFAULT_WAIT_SECONDS: Final = 30.0
ARTIFACT_WAIT_SECONDS: Final = 55.0
"""How long a call waits for its artifact to resolve, leaving time to wait for the download.

This keeps kubelet's backoff at four seconds or less for nearly four minutes. It does not delay a
Pod's deletion, because kubelet has nothing to unpublish after a refusal.
"""
CALL_SECONDS: Final = 120.0
"""kubelet's timeout for a call."""
RESPONSE_SECONDS: Final = 5.0
"""The part of the timeout reserved for mounting and responding."""
_LONGEST_PAUSE_SECONDS: Final = 122.0
_AIM_SECONDS: Final = 20.0
"""How far into a call the download should end: late, as a call can be extended but not advanced."""
_MARGIN_SECONDS: Final = 3.0
_PLANNED_CALLS: Final = 16
_SHORT_PAUSE_SECONDS: Final = 6.0
"""Up to this backoff no call is shortened, because ending during such a pause costs little."""


@dataclass(frozen=True, slots=True)
class WaitingCall:
    """The timing of one mount call.

    Args:
        deadline_seconds: the caller's timeout.
        last_pause_seconds: kubelet's backoff before this call; infinity if unknown.
    """

    deadline_seconds: float
    last_pause_seconds: float

    @property
    def waits(self) -> bool:
        """Whether the caller's timeout is long enough to wait at all."""
        return self.deadline_seconds >= CALL_SECONDS / 2

    def after(self, seconds: float) -> WaitingCall:
        """Return this mount call with its timeout reduced by `seconds` that have already passed."""
        return replace(self, deadline_seconds=min(self.deadline_seconds, CALL_SECONDS) - seconds)

    def seconds_left(self, waited: float, needed: float | None) -> float:
        """Return how much longer the call waits; 0 or less to respond now.

        The aim is that a call is running when the download ends, so that the Pod starts at once,
        and at the latest at kubelet's next retry.

        Rule: NS-DL-30.

        Args:
            waited: the seconds since the call began.
            needed: the estimated remaining download time in seconds, or None if it is unknown.
        """
        left = min(self.deadline_seconds, CALL_SECONDS) - RESPONSE_SECONDS - waited
        next_pause = min(2 * self.last_pause_seconds, _LONGEST_PAUSE_SECONDS)
        reach = max(DEFAULT_WAIT_SECONDS - waited, next_pause + _MARGIN_SECONDS)
        if needed is not None and needed <= min(reach, left):
            return left
        if needed is None or self.last_pause_seconds <= _SHORT_PAUSE_SECONDS:
            return min(DEFAULT_WAIT_SECONDS - waited, left)
        return min(self._planned_wait(waited + needed) - waited, left)

    def _planned_wait(self, needed: float) -> float:
        """Return how long this mount call should wait so that the download ends during a retry.

        For each number of calls, the time that kubelet's pauses do not cover is spread evenly over
        those calls. The plan that comes closest to `_AIM_SECONDS` is chosen.
        """
        pause = self.last_pause_seconds
        to_wait = needed - _AIM_SECONDS
        plans = []
        for calls in range(1, _PLANNED_CALLS + 1):
            pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
            to_wait -= pause
            each = min(max(to_wait / calls, 0.0), DEFAULT_WAIT_SECONDS)
            plans.append((round(abs(to_wait - each * calls)), calls, each))
        return min(plans)[-1]
