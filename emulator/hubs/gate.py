"""Fault rules and the gate that blocks responses, shared by the hubs and the API server."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from emulator.clock import wait_until
from emulator.contracts import Clock


class Gate:
    """Blocks responses until a timeout or until a test opens it.

    It never closes again, so a response that is still on its way to it cannot miss the opening.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._condition = threading.Condition()
        self._open = False
        self._waiting = 0

    @property
    def waiting(self) -> int:
        """The number of blocked responses."""
        return self._waiting

    def open(self) -> None:
        """Release all current and future waiters."""
        with self._condition:
            self._open = True
            self._condition.notify_all()

    def wake(self) -> None:
        """Wake the threads in `wait`, so that each checks whether it has been cancelled."""
        with self._condition:
            self._condition.notify_all()

    def wait(self, seconds: float | None, cancelled: Callable[[], bool] = lambda: False) -> None:
        """Wait until opened, cancelled, or `seconds` have passed on the clock (None: for ever)."""
        with self._condition:
            self._waiting += 1
            try:
                wait_until(self._clock, self._condition, lambda: self._open or cancelled(), seconds)
            finally:
                self._waiting -= 1


@dataclass(eq=False, kw_only=True)
class CountedRule:
    """The counters of a fault injection rule.

    The rule ignores the first `skip` matching requests and then applies `times` times (None:
    always). `hits` counts how often it has applied.
    """

    times: int | None = None
    skip: int = 0
    hits: int = field(default=0, init=False)


class FaultRules[Rule: CountedRule]:
    """An ordered list of fault injection rules, in which the first match wins. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self.gate = Gate(clock)
        self._blocking = True
        self._clock = clock
        self._lock = threading.Lock()
        self._rules: list[Rule] = []

    @property
    def waiting(self) -> int:
        """The number of blocked requests."""
        return self.gate.waiting

    def rules(self) -> list[Rule]:
        with self._lock:
            return list(self._rules)

    def append(self, rule: Rule) -> Rule:
        with self._lock:
            self._rules.append(rule)
        return rule

    def remove(self, rule: Rule) -> None:
        with self._lock:
            self._rules.remove(rule)

    def clear(self) -> None:
        """Remove all rules and release blocked requests."""
        with self._lock:
            self._rules.clear()
        self.release()

    def release(self) -> None:
        """Resume the requests that faults are blocking. Later requests can be blocked again."""
        with self._lock:
            self.gate.open()
            if self._blocking:
                self.gate = Gate(self._clock)

    def set_blocking(self, *, blocking: bool) -> None:
        """Set whether faults may block requests. Blocking is turned off while the server stops."""
        self._blocking = blocking
        self.release()

    def pick(self, matches: Callable[[Rule], bool]) -> tuple[Rule | None, Gate]:
        """Return the first rule that applies, or None, and the `Gate` that a delay waits at.

        This updates the rules' `skip`, `times` and `hits`.
        """
        with self._lock:
            for rule in self._rules:
                if rule.times == 0 or not matches(rule):
                    continue
                if rule.skip > 0:
                    rule.skip -= 1
                    continue
                if rule.times is not None:
                    rule.times -= 1
                rule.hits += 1
                return rule, self.gate
            return None, self.gate
