"""Decides whether a mount call waits for its artifact and its download, and for how long.

kubelet allows a call two minutes. After each failed call it pauses, and this backoff doubles from
half a second to about two minutes. If the download ends during a pause, the Pod waits for nothing
until the next call. Long calls mean fewer failures, and so shorter pauses. But kubelet does not
cancel the call of a deleted Pod, so a long call also delays the Pod's deletion.

A call therefore normally waits for 30 seconds at most. Once the pauses are long, calls are
shortened so that the download is expected to end during a later call. A call waits beyond 30
seconds only if the download would otherwise end during the next pause.
"""

from dataclasses import dataclass, replace
from math import inf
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
_SHORTEST_DEADLINE_SECONDS: Final = CALL_SECONDS / 2
"""A call with less time than this does not wait at all."""
_EARLY_PAUSE_SECONDS: Final = 4.0
"""kubelet's backoff after only a few refusals."""
_LONGEST_PAUSE_SECONDS: Final = 122.0
_AIM_SECONDS: Final = 20.0
"""How far into a call the download should end: late, as a call can be extended but not advanced."""
_MARGIN_SECONDS: Final = 3.0
_PLANNED_CALLS: Final = 16
_SHORT_PAUSE_SECONDS: Final = 6.0
"""Up to this backoff no call is shortened, because ending during such a pause costs little."""


def plan_call(
    deadline_seconds: float,
    *,
    pending_at: float | None,
    failed_at: float | None,
    pod_is_older_than_plugin: bool,
    now: float,
) -> WaitingCall:
    """Decide what a mount call waits for, from how the volume's previous call was answered.

    A first call returns the progress at once, so that the Pod gets an event. Later calls wait, so
    that the Pod starts as soon as the download ends. They also wait for the ModelArtifact, because
    a volume with `artifactName` may be created before it.

    Args:
        pending_at: when the volume was last told to retry, if it is waiting for a download.
        failed_at: when a call for the volume was last refused or failed, if ever.
    """
    if deadline_seconds < _SHORTEST_DEADLINE_SECONDS:
        return WaitingCall(deadline_seconds)
    if pending_at is not None:
        # kubelet must unpublish this volume before it can delete the Pod, and a wait for the
        # artifact would delay that. So a missing artifact is refused once without waiting.
        return WaitingCall(deadline_seconds, now - pending_at, for_download=True)
    if failed_at is not None:
        pause = now - failed_at
        # While the backoff is short, the first progress is returned at once, as by a first call.
        is_long = pause > _EARLY_PAUSE_SECONDS
        return WaitingCall(deadline_seconds, pause, for_artifact=True, for_download=is_long)
    if pod_is_older_than_plugin:  # kubelet's backoff has grown while no plugin was running
        return WaitingCall(deadline_seconds, inf, for_artifact=True, for_download=True)
    return WaitingCall(deadline_seconds)


@dataclass(frozen=True, slots=True)
class WaitingCall:
    """What one mount call may wait for, and its timing.

    Args:
        deadline_seconds: the caller's timeout.
        last_pause_seconds: kubelet's backoff before this call; infinity if unknown.
    """

    deadline_seconds: float
    last_pause_seconds: float = 0.0
    for_artifact: bool = False
    for_download: bool = False

    def after_artifact(self, seconds: float) -> WaitingCall:
        """Return the rest of a call that has waited `seconds` for its artifact."""
        left = min(self.deadline_seconds, CALL_SECONDS) - seconds
        return replace(self, deadline_seconds=left, for_download=left >= _SHORTEST_DEADLINE_SECONDS)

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
