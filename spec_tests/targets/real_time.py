"""Limits on how long a test may wait for programs that run on the system clock."""

from __future__ import annotations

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
"""How many of the longest steps a test may take in all."""


class RealTime:
    """Sleeps for a test, within a limit for each step and one for the total."""

    def __init__(self, most_seconds: float, why: str = "") -> None:
        """`why` says why time is real, if the manifest asks for another clock."""
        self._most_seconds = most_seconds
        self._why = why
        self._waited = 0.0

    def advance(self, seconds: float) -> None:
        """Let real time pass.

        Raises:
            Unsupported: it is too long, or all the steps together are.
        """
        self._check(seconds)
        # One-second steps are polling, whose timeout must be a failure and not `unsupported`.
        self._waited += seconds if seconds > 1 else 0
        self._check(self._waited / _STEPS)
        allow(seconds)
        pause(seconds)

    def _check(self, seconds: float) -> None:
        if refused := refusal([seconds], self._most_seconds):
            raise Unsupported(f"{refused}; {self._why}" if self._why else refused)


def refusal(waits: Sequence[float], most_seconds: float) -> str:
    """Return why a test with these waits takes too long in real time; "" if it does not."""
    if max(waits, default=0) > most_seconds or sum(waits) > _STEPS * most_seconds:
        return f"the test has to wait longer than --real-seconds {most_seconds:g} allows"
    return ""


def steps(function: Callable[..., Any], cut: float = math.inf) -> Iterator[float]:
    """Yield the waits in a test's source and its module's helpers; `cut` ends a `stay_idle`."""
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
            found *= len(_constant(over, names) or "1")
        case ast.Call(func=ast.Attribute(attr="advance" | "stay_idle" as how), args=[seconds]):
            found.append(min(_constant(seconds, names) or 0, math.inf if how == "advance" else cut))
        case ast.Call(func=ast.Name(id=name)) if inspect.isfunction(names.get(name)):
            found += steps(names[name], cut) if names[name].__globals__ is names else ()
    yield from found


def _constant(expression: ast.expr, names: dict[str, Any]) -> Any:
    """Return the value of numbers, ranges and a module's constants; None of anything else."""
    code = compile(ast.Expression(expression), "", "eval")
    known = all(name == "range" or (name.isupper() and name in names) for name in code.co_names)
    return eval(code, names) if known else None  # noqa: S307 - the suite's own source
