"""Assigns parts of a test to single rules, so that one rule's failure does not fail the others.

    @pytest.mark.rule("NS-RES-13", "NS-RES-14")
    def test_a_failure_tells(world):
        ...
        with judging("NS-RES-14"):
            assert "503" in entry["message"]
        assert "tenant-x" not in str(entry)

A failure inside such a block fails the rules that it names, and the test continues. A failure
elsewhere fails the rules that no block names.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from traceback import walk_tb
from typing import Final

import pytest

from spec_tests.targets import WITHOUT_A_STEP, EmulatorOnly, ProgramExited, Unsupported

ADDITION: Final = pytest.mark.feature("additions")
"""Marks a test or a parameter that asks for more than the contract, and so counts for no level."""

OVERLAPS: Final = pytest.mark.overlaps
"""Marks a long test of the worker that may run beside others on a cluster."""

WITH_ADDITION: Final = pytest.mark.parametrize(
    "addition",
    [False, pytest.param(True, marks=ADDITION)],
    ids=["contract", "addition"],
)
"""Runs a test twice: for the contract alone, and with our additions, which count for no level."""


@dataclass
class BlockResults:
    """The results so far of one test's `with judging(...)` blocks: each rule's error, or None."""

    found: dict[str, BaseException | None] = field(default_factory=dict)
    ended: bool = False
    """Whether the test body ran to its end."""

    left_out: Unsupported | None = None
    """What ended the test body early, after one of its blocks had failed."""

    unclaimed: Mapping[str, str] = field(default_factory=dict)
    """The test's rules that the implementation does not claim, each with the reason."""

    shortened: str = ""
    """Why the test is no full pass: a wait that the target cut short, or a step that it lacks."""

    provokes_refusals: bool = False
    """Whether the test takes rights away, so that refused requests explain no failure."""

    def failures(self) -> Mapping[str, BaseException]:
        """Return the error of each rule whose `judging` block has failed."""
        return {
            rule: error
            for rule, error in self.found.items()
            if error and not isinstance(error, Unsupported)
        }


_current = BlockResults()


def begin(unclaimed: Mapping[str, str]) -> BlockResults:
    """Reset the results for a new test and return them."""
    global _current  # noqa: PLW0603 - tests run one after the other
    _current = BlockResults(unclaimed=unclaimed)
    return _current


def shortened(reason: str) -> None:
    """Record that a wait of the current test was cut short, so that it passes only in part."""
    _current.shortened = reason


def provoke_refusals() -> None:
    """Record that the current test makes the API server refuse a program's requests."""
    _current.provokes_refusals = True


def go_on_without(step: str) -> None:
    """Record that the test skips an emulator-only step, so that it passes only in part."""
    _current.shortened = _current.shortened or WITHOUT_A_STEP + step + EmulatorOnly.SUFFIX


def go_on_without_waiting(time: str) -> None:
    """Record that the test leaves out a time that no run in real time could wait for."""
    _current.shortened = _current.shortened or f"{WITHOUT_A_STEP}{time}, which needs skipped time"


@contextmanager
def judging(*rules: str) -> Iterator[None]:
    """Record a failure in the block against these rules only, and continue the test.

    A real-time limit that expires in the block, or a program's exit, also ends the test.
    """
    outcome: BaseException | None = None
    try:
        yield
    except (AssertionError, Unsupported, pytest.fail.Exception) as error:
        outcome = error
    for rule in rules:
        if rule not in _current.unclaimed and rule not in _current.failures():
            _current.found[rule] = outcome or _current.found.get(rule)
    if isinstance(outcome, (pytest.fail.Exception, ProgramExited)):
        raise outcome


def last_blocks(test: Callable[..., object]) -> Mapping[str, int]:
    """Return, for each rule in a test's `judging` blocks, the line where its last block ends."""
    lines, first = inspect.getsourcelines(test)
    tree = ast.parse(textwrap.dedent("".join(lines)))
    blocks = []
    for node in ast.walk(tree):
        if isinstance(node, ast.With):
            last_line = first - 1 + (node.end_lineno or 0)
            blocks += [(last_line, rule) for rule in _judged_rules(node)]
    return {rule: line for line, rule in sorted(blocks)}


def _judged_rules(block: ast.With) -> list[str]:
    """Return the rules of a `with judging(...)` block, and none for any other block."""
    match block.items[0].context_expr:
        case ast.Call(func=ast.Name(id="judging")) as call:
            return [str(node.value) for node in ast.walk(call) if isinstance(node, ast.Constant)]
    return []


def unfinished(test: Callable[..., object], error: BaseException) -> set[str]:
    """Return the rules whose `judging` blocks had not all finished when the test raised."""
    stopped = 0
    for frame, line in walk_tb(error.__traceback__):
        if frame.f_code is test.__code__:
            stopped = line
            break
    return {rule for rule, line in last_blocks(test).items() if line >= stopped}
