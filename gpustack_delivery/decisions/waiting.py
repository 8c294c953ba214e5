"""How long a mount call waits for its download before it returns the progress.

kubelet's timeout is two minutes, and its backoff after a failed call doubles from half a second to
two minutes. Few long calls therefore keep the backoff short. But kubelet does not cancel the call
of a deleted Pod, so a call waits 30 seconds, and longer only so that the download ends during a
call.

Rules: NS-DL-01, NS-DL-02, NS-DL-30.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

DEFAULT_WAIT_SECONDS: Final = 30.0
CALL_SECONDS: Final = 120.0
"""kubelet's timeout for a call."""
RESPONSE_SECONDS: Final = 5.0
"""The part of the timeout reserved for mounting and responding."""
_LONGEST_PAUSE_SECONDS: Final = 122.0
_LONGEST_WAIT_SECONDS: Final = CALL_SECONDS - RESPONSE_SECONDS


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

    def seconds_left(self, waited: float, needed: float | None) -> float:
        """Return how much longer the call waits; 0 or less to respond now.

        Args:
            waited: seconds since the call began.
            needed: the estimated remaining download time in seconds; None if unknown.
        """
        left = min(self.deadline_seconds, CALL_SECONDS) - RESPONSE_SECONDS - waited
        usual = min(max(DEFAULT_WAIT_SECONDS - waited, 0.0), left)
        if needed is None:
            return usual
        if needed <= left:
            return left
        pause = min(2 * self.last_pause_seconds, _LONGEST_PAUSE_SECONDS)
        # The remaining download time when kubelet calls again, if this call waits as usual.
        then = needed - usual - pause
        far = then >= pause + _LONGEST_WAIT_SECONDS / 2
        if far or 0.15 <= then / _LONGEST_WAIT_SECONDS <= 0.85:
            return usual
        # Otherwise it would finish during a backoff: aim for the middle of the next call.
        return min(needed - pause - _LONGEST_WAIT_SECONDS / 2, left)
