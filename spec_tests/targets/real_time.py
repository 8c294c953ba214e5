"""Limits on how long a test may wait for programs that run on the system clock."""

import ast
import inspect
import math
import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from spec_tests.limits import allow
from spec_tests.targets import Unsupported
from spec_tests.waiting import pause

_STEPS: Final = 6
"""A test may wait for this many times `--real-seconds` in all."""


class RealTime:
    """Sleeps for a test, within a limit for each step and one for the total."""

    def __init__(self, most_seconds: float, why: str = "") -> None:
        """Limit each wait to `most_seconds`. `why` is added to the reason for skipping a test."""
        self._most_seconds = most_seconds
        self._why = why
        self._waited = 0.0

    def advance(self, seconds: float) -> None:
        """Let real time pass.

        Raises:
            Unsupported: this wait, or the sum of the test's waits, exceeds its limit.
        """
        self._check(seconds)
        # One-second steps are polling, whose timeout must be a failure and not `unsupported`.
        if seconds > 1:
            self._waited += seconds
        self._check(self._waited / _STEPS)
        allow(seconds)
        pause(seconds)

    def _check(self, seconds: float) -> None:
        reason = refusal([seconds], self._most_seconds)
        if not reason:
            return
        if self._why:
            reason += f"; {self._why}"
        raise Unsupported(reason)


def refusal(waits: Sequence[float], most_seconds: float) -> str:
    """Return why a test with these waits takes too long in real time; "" if it does not."""
    if max(waits, default=0) > most_seconds or sum(waits) > _STEPS * most_seconds:
        return f"the test has to wait longer than --real-seconds {most_seconds:g} allows"
    return ""


def steps(function: Callable[..., Any], cut: float = math.inf) -> Iterator[float]:
    """Yield the seconds of each wait in a test and in the helpers of its module.

    Only waits with constant lengths count. A `stay_idle` lasts at most `cut` seconds.
    """
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    (definition,) = (node for node in tree.body if isinstance(node, ast.FunctionDef))
    for statement in definition.body:
        yield from _steps(statement, function.__globals__, cut)
        match statement:
            case ast.If(test=ast.Call(), body=[ast.Return(value=None)]):
                return  # The test has a shortcut. If that fails, `RealTime` limits the rest.


def _steps(node: ast.AST, names: dict[str, Any], cut: float) -> Iterator[float]:
    found = [wait for child in ast.iter_child_nodes(node) for wait in _steps(child, names, cut)]
    match node:
        case ast.For(iter=over) if not any(isinstance(n, ast.Break) for n in ast.walk(node)):
            rounds = _constant(over, names)
            if rounds:
                found *= len(rounds)
        case ast.Call(func=ast.Attribute(attr="advance"), args=[seconds]):
            found.append(_constant(seconds, names) or 0)
        case ast.Call(func=ast.Attribute(attr="stay_idle"), args=[seconds]):
            found.append(min(_constant(seconds, names) or 0, cut))
        case ast.Call(func=ast.Name(id=name)) if inspect.isfunction(names.get(name)):
            if names[name].__globals__ is names:
                found += steps(names[name], cut)
    yield from found


def _constant(expression: ast.expr, names: dict[str, Any]) -> Any:
    """Evaluate an expression of literals, `range` and module constants; otherwise return None."""
    code = compile(ast.Expression(expression), "", "eval")
    known = all(name == "range" or (name.isupper() and name in names) for name in code.co_names)
    if not known:
        return None
    return eval(code, names)  # noqa: S307 - the suite's own source
