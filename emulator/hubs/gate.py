"""Fault rules and the gate that blocks responses, shared by the hubs and the API server."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from emulator.clock import wait_until
from emulator.contracts import Clock


class Gate:
    """Blocks responses, while `enabled`, until a timeout or until a test opens it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._condition = threading.Condition()
        self.enabled = True
        self._opened = 0
        self._waiting = 0

    @property
    def waiting(self) -> int:
        """The number of blocked responses."""
        return self._waiting

    @property
    def openings(self) -> int:
        """How often the gate has been opened; compare it to detect a missed opening."""
        return self._opened

    def open(self) -> None:
        """Release all current waiters."""
        with self._condition:
            self._opened += 1
            self._condition.notify_all()

    def wake(self) -> None:
        """Make all waiters recheck `cancelled`."""
        with self._condition:
            self._condition.notify_all()

    def wait(self, seconds: float | None, cancelled: Callable[[], bool] = lambda: False) -> None:
        """Wait until opened, cancelled, or `seconds` have passed on the clock (None: for ever)."""
        with self._condition:
            opened = self._opened
            self._waiting += 1
            try:
                wait_until(
                    self._clock,
                    self._condition,
                    lambda: not self.enabled or self._opened != opened or cancelled(),
                    seconds,
                )
            finally:
                self._waiting -= 1


@dataclass(eq=False, kw_only=True)
class CountedRule:
    """A rule applies `times` times (None: always) after `skip` matches; `hits` counts them."""

    times: int | None = None
    skip: int = 0
    hits: int = field(default=0, init=False)


Rule = TypeVar("Rule", bound=CountedRule)


class FaultRules(Generic[Rule]):
    """An ordered list of rules; the first match wins. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self.gate = Gate(clock)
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
        """Release all blocked requests."""
        self.gate.open()

    def pick(self, matches: Callable[[Rule], bool]) -> Rule | None:
        """Return the first matching rule and count the hit."""
        with self._lock:
            for rule in self._rules:
                if rule.times == 0 or not matches(rule):
                    continue
                if rule.skip > 0:
                    rule.skip -= 1
                    continue
                rule.times = None if rule.times is None else rule.times - 1
                rule.hits += 1
                return rule
        return None
