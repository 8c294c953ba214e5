"""Describes a failed assertion in one line, for a reader who does not have the test's source."""

import ast
import inspect
import linecache
import re
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from itertools import zip_longest
from traceback import extract_tb
from typing import Final

import pytest

from emulator.errors import ApiError

_FAILED: Final = {
    "==": "found {}, expected {}",
    "is": "found {}, expected {}",
    "!=": "found {}, expected anything else",
    "is not": "found {}, expected anything else",
    "in": "expected {} to be in {}",
    "not in": "expected {} not to be in {}",
    "<": "found {}, expected less than {}",
    "<=": "found {}, expected at most {}",
    ">": "found {}, expected more than {}",
    ">=": "found {}, expected at least {}",
}
_VALUE_CHARACTERS: Final = 160
_LINE_CHARACTERS: Final = 800
_EMPTY: Final = re.compile(r"\[\]|\{\}|\(\)|set\(\)|b?''|None|0|0\.0")
_DIFFERENCES: Final = 4
_CONTEXT_CHARACTERS: Final = 40


class _Absent:
    def __repr__(self) -> str:
        return "nothing"


_ABSENT: Final = _Absent()


class _Details(str):
    """A note on an error, which the reports show in full below its one-line description."""

    __slots__ = ()


@contextmanager
def with_details(lines: Sequence[str]) -> Iterator[None]:
    """Add lines to a failure in the block, such as the text that was expected."""
    try:
        yield
    except AssertionError as error:
        error.add_note(_Details("\n".join(lines)))
        raise


def comparison(operator: str, left: object, right: object) -> str:
    """Return a failed comparison in words; of two large values, only where they differ."""
    if operator == "not in" and isinstance(left, str) and isinstance(right, str):
        return _FAILED[operator].format(_shown(left), _shown(right, right.find(left)))
    if operator == "in" and isinstance(right, Set):
        return f"found {_shown(left)}, expected one of {_shown(sorted(right, key=repr))}"
    if operator != "==":
        return _FAILED[operator].format(_shown(left), _shown(right))
    found = list(_differences(left, right, ""))
    if not found:
        return f"found {_shown(left)} too late"
    return abridged(found, _DIFFERENCES)


def abridged(texts: list[str], most: int) -> str:
    """Join at most `most` texts, and say how many more there are."""
    shown = texts[:most]
    if len(texts) > most:
        shown.append(f"{len(texts) - most} more")
    return "; ".join(shown)


def assert_between(found: float, least: float, most: float, what: str) -> None:
    """Assert that `least <= found <= most`, with a message that shows all three values.

    For a chained comparison, pytest would not say which value was found.
    """
    if not least <= found <= most:
        raise AssertionError(
            f"{what}: found {_shown(found)}, expected {_shown(least)} to {_shown(most)}"
        )


def _differences(left: object, right: object, path: str) -> Iterator[str]:
    if left == right:
        return
    long = max(len(repr(left)), len(repr(right))) > _VALUE_CHARACTERS
    where = f" at {path}" if path else ""
    if isinstance(left, Mapping) and isinstance(right, Mapping):
        for key in {**left, **right}:
            pair = left.get(key, _ABSENT), right.get(key, _ABSENT)
            key_path = f"{path}.{key}" if path else str(key)
            yield from _differences(*pair, key_path)
    elif long and isinstance(left, Set) and isinstance(right, Set):
        extra = _shown(sorted(left - right, key=repr))
        missing = _shown(sorted(right - left, key=repr))
        yield f"found {extra}{where} in excess, and {missing} missing"
    elif long and isinstance(left, bytes) and isinstance(right, bytes):
        yield (
            f"found {len(left):,} bytes{where}, which differ from the expected {len(right):,} "
            f"bytes at offset {_first_difference(left, right):,}"
        )
    elif long and right and isinstance(left, (list, tuple)) and isinstance(right, type(left)):
        for index, pair in enumerate(zip_longest(left, right, fillvalue=_ABSENT)):
            yield from _differences(*pair, f"{path}[{index}]")
    else:
        position = 0
        if long:
            position = _first_difference(repr(left), repr(right))
        yield f"found {_shown(left, position)}{where}, expected {_shown(right, position)}"


def _first_difference(left: str | bytes, right: str | bytes) -> int:
    for index, (one, other) in enumerate(zip_longest(left, right)):
        if one != other:
            return index
    return 0


def _shown(value: object, position: int = 0) -> str:
    """Return a value as text. A long text is cut so that `position` remains in view."""
    if type(value) in {int, float}:
        return f"{value:,}".removesuffix(".0")
    text = repr(value)
    if len(text) > _VALUE_CHARACTERS and position > 2 * _CONTEXT_CHARACTERS:
        text = f"…{text[position - _CONTEXT_CHARACTERS :]}"
    return _cut(text, _VALUE_CHARACTERS)


def _cut(text: str, characters: int) -> str:
    if len(text) <= characters:
        return text
    return f"{text[:characters]}…"


def _condition(error: BaseException) -> ast.expr | None:
    """Return the condition of the `assert` that raised an error, if its source is at hand."""
    for frame in extract_tb(error.__traceback__)[-1:]:
        line = frame.lineno or 0
        for node in ast.walk(ast.parse("".join(linecache.getlines(frame.filename)))):
            if isinstance(node, ast.Assert) and node.lineno <= line <= (node.end_lineno or 0):
                return node.test
    return None


def _code(node: ast.expr) -> str:
    return f"`{_cut(ast.unparse(node), _VALUE_CHARACTERS)}`"


def _explained(message: str, values: str, condition: ast.expr | None) -> str:
    """Describe a failed assertion by its message, or else its source code, and its values."""
    match condition:
        case (
            ast.Compare(ops=[ast.In() | ast.NotIn()], left=ast.Constant(), comparators=[subject])
            | ast.Compare(left=subject)
        ):
            return f"{message or _code(subject)}: {values}"
        case ast.UnaryOp(operand=subject) if values != "not True":
            return (
                f"{message or _code(subject)}: found {values.removeprefix('not ')}, expected none"
            )
        case ast.expr() if not message and _EMPTY.fullmatch(values):
            return f"{_code(condition)}: found {values}, expected a value"
        case ast.expr() if not message:
            return f"expected {_code(condition)} to be true"
    return message or values


def _asserted_values(lines: list[str]) -> str:
    """Return what pytest has written after `assert` in a failure's text, or ""."""
    for line in lines:
        if line.startswith("assert "):
            return line.removeprefix("assert ")
    return ""


def first_line(error: BaseException) -> str:
    """Return an error in one line: an assertion's message or subject, and its values."""
    lines = str(error).strip().splitlines() or [type(error).__name__]
    message = "" if lines[0].startswith("assert ") else lines[0]
    values = _asserted_values(lines)
    answer = re.search(r"where (True|False) = (answered .*)\.ok", str(error))
    if answer:
        expected = "an error" if answer[1] == "True" else "OK"
        told = f"expected {expected}, but the plugin {answer[2]}"
        own = message.replace(answer[2], "").rstrip(": ")
        message = f"{own}: {told}" if own else told
    elif values:
        message = _explained(message, values, _condition(error))
    return _cut(message, _LINE_CHARACTERS)


def expectation(item: pytest.Item) -> str:
    """Return a test's whole docstring, its scenario and expectation, without line breaks."""
    if not isinstance(item, pytest.Function):
        return ""
    text = inspect.getdoc(item.obj) or ""
    return " ".join(text.split())


def describe(item: pytest.Item, error: BaseException) -> str:
    """Describe a test's error for the report: one line, and then those of `with_details`."""
    details = [note for note in getattr(error, "__notes__", ()) if isinstance(note, _Details)]
    return "\n".join([_in_one_line(item, error), *details])


def _in_one_line(item: pytest.Item, error: BaseException) -> str:
    """Return an error, and after an assertion or a denied write the test's case and docstring."""
    if isinstance(error, LookupError):  # its text is only the key
        return f"{type(error).__name__}: {first_line(error)}"
    seen = first_line(error)
    if isinstance(error, ApiError) and "denied the request" in error.message:
        write = getattr(error, "__notes__", ["a valid write"])[0]
        seen = f"{_cut(write, 2 * _VALUE_CHARACTERS)} must be admitted, but {seen}"
    elif not isinstance(error, (AssertionError, pytest.fail.Exception)):
        return seen
    if not expectation(item):
        return seen
    _, bracket, case = item.name.partition("[")
    label = f"Test {bracket}{case}".strip()
    return f"{seen.rstrip('.')}. {label}: {expectation(item)}"


def observation(reason: str, description: str) -> str:
    """Remove the test's docstring from a failure text that `describe` made."""
    return re.sub(rf" Test(?: \[.*\])?: {re.escape(description)}$", "", reason, flags=re.MULTILINE)
