"""The one policy for repeating a failed request, at sources, token services and the API server.

The pause doubles from one second to thirty, with jitter, and is never shorter than the server's
`Retry-After`. Seven repeats outlast a busy minute. Only the request that failed is repeated.

A client says which of its failures are a `Setback`, because only it knows what is safe to send
twice. The operation says how long it can wait, by its `Patience`. Without one, a request is sent
once: webhooks, leases, heartbeats and mount calls have deadlines, and callers who ask again.
"""

import random
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from typing import Final

from gpustack_delivery.decisions.delays import doubled
from gpustack_delivery.errors import DeliveryError
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import ClockEvent

REPEATS: Final = 7
LONGEST_PAUSE_SECONDS: Final = 30.0
LONGEST_ASKED_SECONDS: Final = 600.0
"""The longest pause that a server can impose on a request that waits for it."""
BUSY_STATUSES: Final = frozenset({408, 429, 500, 502, 503, 504})
_BRIEF_SECONDS: Final = 4.0  # two repeats
_SPENT_SECONDS: Final = 300.0


def pause_after(failures: int, asked: float = 0.0, longest: float = LONGEST_PAUSE_SECONDS) -> float:
    """Return the seconds to wait after the n-th failure in a row; the server has `asked` for some.

    >>> sum(pause_after(failures) for failures in range(1, REPEATS + 1)) > 60
    True
    """
    jitter = random.uniform(0.7, 1.0)  # noqa: S311 - spreads load, guards nothing
    return max(doubled(1.0, failures, longest) * jitter, asked)


@dataclass(frozen=True, slots=True)
class Setback:
    """A failure after which the same request may be sent again, and may succeed.

    Attributes:
        why: the failure as users see it, without a URL or a tenant.
        busy: whether the server has answered, and so is known to exist.
        asked_seconds: the pause that it asks for.
        least: how often this kind of failure is repeated even by an impatient operation.
        most: how often it is repeated at most.
    """

    why: str
    busy: bool = True
    asked_seconds: float = 0.0
    least: int = 0
    most: int = REPEATS


class Patience:
    """How long the requests of one operation are repeated. Its threads may share it.

    An operation *earns* a repeat with every second answer, because it then has more to lose. One
    that has no answer yet learns at once that its server is dead or misspelt. After a request
    has failed all its repeats, none is repeated for five minutes, or each would wait as long.

    Args:
        repeats: how often a busy server is asked again from the start. An operation that has a
            schedule of its own needs few, and should rather report the failure.
        earns: whether answers add to that.
        deadline: the monotonic time after which no pause may end.
        on_pause: is told the setback and the seconds of each pause.
        insists: is asked when the few `repeats` are not enough for a server that says when to ask
            again. If it agrees, the request waits for that time, and gets all of `REPEATS`.
    """

    def __init__(
        self,
        clock: Clock,
        repeats: int = REPEATS,
        *,
        earns: bool = True,
        deadline: float = inf,
        on_pause: Callable[[Setback, float], None] = lambda _setback, _seconds: None,
        insists: Callable[[], bool] = bool,
    ) -> None:
        self._clock = clock
        self._repeats = repeats
        self._earns = earns
        self._deadline = deadline
        self._on_pause = on_pause
        self._insists = insists
        self._ended = ClockEvent(clock)
        self._counting = threading.Lock()
        self._answers = 0
        self._spent_until = -inf
        self._brief_until = inf
        self._can_do_without: Callable[[], bool] = bool

    def brief(self, can_do_without: Callable[[], bool]) -> Patience:
        """Return the patience for `briefly`; what other servers have answered earns it nothing."""
        brief = Patience(self._clock, deadline=self._deadline, on_pause=self._on_pause)
        brief._ended = self._ended
        brief._brief_until = self._clock.monotonic() + _BRIEF_SECONDS
        brief._can_do_without = can_do_without
        return brief

    def end(self) -> None:
        """End all pauses, now and later, so that their requests fail."""
        self._ended.set()

    def answered(self) -> None:
        """Count a request that needs no repeat."""
        with self._counting:
            self._answers += self._earns

    def waits(self, setback: Setback, failures: int) -> bool:
        """Pause after a request's n-th failure; return whether to send it again."""
        now = self._clock.monotonic()
        if failures > REPEATS:
            self._spent_until = now + _SPENT_SECONDS
        if now < self._spent_until:
            return False
        earned = (self._answers + 1) // 2
        allowed = min(max(earned, setback.least, self._repeats * setback.busy), setback.most)
        longest = LONGEST_ASKED_SECONDS
        if self._repeats < REPEATS:  # a long pause is left to its schedule, unless much is at stake
            longest = doubled(4.0, allowed, 120.0)
        asked = setback.asked_seconds
        is_out = failures > allowed or asked > longest
        if self._ended.is_set() or (is_out and not (asked and self._insists())):
            return False
        # Nodes behind one address share a rate limit, and must not all return at the same moment.
        spread = random.uniform(1.0, 1.2)  # noqa: S311 - spreads load, guards nothing
        seconds = pause_after(failures, min(asked, LONGEST_ASKED_SECONDS) * spread)
        ends = now + seconds
        if ends > self._deadline or (ends > self._brief_until and self._can_do_without()):
            return False
        self._on_pause(setback, seconds)
        return not self._ended.wait(seconds)


_CURRENT: Final = ContextVar[Patience | None]("patience", default=None)


def current_patience() -> Patience | None:
    """Return this thread's patience, so that other threads of the operation can apply it."""
    return _CURRENT.get()


def applying(patience: Patience | None) -> AbstractContextManager[object]:
    """Return a context in which `repeat` uses a patience, or none, on the current thread."""
    return _CURRENT.set(patience)


def briefly(can_do_without: Callable[[], bool] = lambda: True) -> AbstractContextManager[object]:
    """Return a context for a diagnosis, or for requests that have a fallback.

    They are repeated for a few seconds, and after that only if the caller cannot do without them.
    Any of the operation's threads may ask `can_do_without`, before each longer pause.
    """
    patience = _CURRENT.get()
    return applying(patience and patience.brief(can_do_without))


def repeat[Answer](
    send: Callable[[], Answer], judge: Callable[[Answer | DeliveryError], Setback | None]
) -> Answer:
    """Send a request until `judge` finds no setback in its answer or error, or patience runs out.

    The last answer is returned, or the last error raised. Requests that `send` makes on its way,
    such as a login, are repeated with it, and not by themselves.
    """
    patience = _CURRENT.get()
    if patience is None:
        return send()
    failures = 0
    while True:
        outcome: Answer | DeliveryError
        try:
            with applying(None):
                outcome = send()
        except DeliveryError as error:
            outcome = error
        failures += 1
        setback = judge(outcome)
        if setback and patience.waits(setback, failures):
            continue
        if isinstance(outcome, DeliveryError):
            raise outcome
        if setback is None:
            patience.answered()
        return outcome
