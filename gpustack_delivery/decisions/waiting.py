"""How long a mount call waits for its download before it answers how far that is.

kubelet gives a call two minutes. After each one that fails it pauses, half a second at first and
twice as long each time, up to two minutes. So few and long calls keep the pauses short. But kubelet
does not end a call for a Pod that is deleted meanwhile, so half a minute is usual, and more only
where it lets a call be there when the download ends.

Rules: NS-DL-01, NS-DL-02, NS-DL-30.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

USUAL_SECONDS: Final = 30.0
CALL_SECONDS: Final = 120.0
"""What kubelet gives a call."""
ANSWER_SECONDS: Final = 5.0
"""What is left of that for the mount and its answer."""
_LONGEST_PAUSE_SECONDS: Final = 122.0
_LONGEST_WAIT_SECONDS: Final = CALL_SECONDS - ANSWER_SECONDS


@dataclass(frozen=True, slots=True)
class WaitingCall:
    """What is known of one call.

    Args:
        deadline_seconds: how long the caller waits for the answer, from the call's beginning.
        last_pause_seconds: how long kubelet paused before this call; infinity when nobody knows.
    """

    deadline_seconds: float
    last_pause_seconds: float

    @property
    def waits(self) -> bool:
        """Say whether the caller waits long enough: one in a hurry gets its answer at once."""
        return self.deadline_seconds >= CALL_SECONDS / 2

    def seconds_left(self, waited: float, needed: float | None) -> float:
        """Return how much longer the call waits; 0 or less to answer now.

        Args:
            waited: seconds since the call began.
            needed: seconds until the download ends, by its speed; None when that is not known.
        """
        left = min(self.deadline_seconds, CALL_SECONDS) - ANSWER_SECONDS - waited
        usual = min(max(USUAL_SECONDS - waited, 0.0), left)
        if needed is None:
            return usual
        if needed <= left:
            return left
        pause = min(2 * self.last_pause_seconds, _LONGEST_PAUSE_SECONDS)
        # What is left of the download when kubelet calls again, if this call waits as usual.
        then = needed - usual - pause
        far = then >= pause + _LONGEST_WAIT_SECONDS / 2
        if far or 0.15 <= then / _LONGEST_WAIT_SECONDS <= 0.85:
            return usual
        # Otherwise the end would fall into a pause: have it in the middle of the next call.
        return min(needed - pause - _LONGEST_WAIT_SECONDS / 2, left)
