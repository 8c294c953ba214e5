"""Whether the hub is a better source than a node, and the other way round.

Nodes read in a line, so one whose own way to the hub is slow would slow all of them down. The node
behind it finds out: where the rest would take that one minutes, it asks the hub itself for a few
seconds, once, and stays there if that is twice as fast. The first one then soon reads from it.

Whoever asks the hub looks, ever more rarely, whether it still has to: nodes that saw each other too
late have all begun there, and one of them is enough.

`searching` uses it. Rules: PS-CLI-01.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from gpustack_delivery.errors import AttemptFault, FailureReason
from gpustack_delivery.ports import Clock

FIRST_LOOK_SECONDS: Final = 5.0
MEASURED_SECONDS: Final = 30.0
TRIAL_SECONDS: Final = 6.0
MIN_REMAINING_TRIALS: Final = 25.0
"""How many trials the rest must take: so a vain one costs the hub 4% of the tree."""


class BetterSource(AttemptFault):
    """The hub is all right, and a node is the better source."""


class HubTrial(AttemptFault):
    """The source is all right, and the hub may be much faster."""


class HubTurns:
    """Decides for one attempt. Used by one thread at a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._tried = False
        self._to_beat: float | None = None
        self._since = (0.0, 0)

    @property
    def due(self) -> bool:
        """Say whether the hub is to be tried now."""
        return self._to_beat is not None

    def begins(self, held_bytes: int) -> None:
        """Note how much there is when measuring begins."""
        self._since = (self._clock.monotonic(), held_bytes)

    def look_at_node(self, held_bytes: int, size_bytes: int) -> HubTrial | None:
        """Return a reason to try the hub in place of a node that asks it.

        Args:
            held_bytes: what that node has.
            size_bytes: what it will have.
        """
        seconds, rate = self._measured(held_bytes)
        worth_it = size_bytes - held_bytes > rate * TRIAL_SECONDS * MIN_REMAINING_TRIALS
        if self._tried or seconds < MEASURED_SECONDS or not worth_it:
            return None
        self._tried, self._to_beat = True, rate
        return HubTrial(FailureReason.SOURCE_UNAVAILABLE, "it is slow, and the hub may be faster")

    def looks_at_hub(
        self, held_bytes: Callable[[], int], has_better: Callable[[], bool]
    ) -> Callable[[], BetterSource | None]:
        """Return what finds reasons to leave the hub.

        Args:
            held_bytes: returns what this node has received.
            has_better: says whether there is another source.
        """
        self.begins(held_bytes())
        to_beat, self._to_beat = self._to_beat, None
        pause, next_look = FIRST_LOOK_SECONDS, FIRST_LOOK_SECONDS

        def look() -> BetterSource | None:
            nonlocal to_beat, pause, next_look
            seconds, rate = self._measured(held_bytes())
            if to_beat is not None:
                if seconds < TRIAL_SECONDS:
                    return None
                if rate < 2 * to_beat:
                    return BetterSource(FailureReason.SOURCE_UNAVAILABLE, "it is not much faster")
                to_beat = None
            if seconds < next_look:
                return None
            pause *= 2
            next_look = seconds + pause
            if not has_better():
                return None
            return BetterSource(FailureReason.SOURCE_UNAVAILABLE, "another node has more")

        return look

    def _measured(self, held_bytes: int) -> tuple[float, float]:
        """Return how long the source has been read, and the bytes a second that it brought."""
        began, before = self._since
        seconds = self._clock.monotonic() - began
        return seconds, (held_bytes - before) / max(seconds, 1e-9)
