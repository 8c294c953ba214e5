"""Describes a failed assertion in one line, for a reader who does not have the test's source."""

from __future__ import annotations

import inspect
import re
from traceback import extract_tb
from typing import Final

import pytest

_FAILED: Final = {
    "==": "found {}, expected {}",
    "is": "found {}, expected {}",
    "!=": "found {}, expected anything else",
    "is not": "found {}, expected anything else",
    "in": "{} is not in {}",
    "not in": "{} must not be in {}",
    "<": "{} is not below {}",
    "<=": "{} exceeds {}",
    ">": "{} is not above {}",
    ">=": "{} falls short of {}",
}
_VALUE_CHARACTERS: Final = 120
_LINE_CHARACTERS: Final = 300
_SUBJECT: Final = re.compile(r'(\w+)(?:"[\])]|\([\w, .]*\))?(?: (?:[=!]=|is) .*)?$')
"""The last field, function or variable of an asserted value, or of an equation's left side."""


def comparison(operator: str, left: object, right: object) -> str:
    """Return a failed comparison in words."""
    return _FAILED[operator].format(_shown(left), _shown(right))


def _shown(value: object) -> str:
    text = f"{value:,}" if type(value) is int else repr(value)
    return text if len(text) <= _VALUE_CHARACTERS else f"{text[:_VALUE_CHARACTERS]}…"


def first_line(error: BaseException) -> str:
    """Return an error in one line: an assertion's message or subject, and its values."""
    lines = str(error).strip().splitlines() or [type(error).__name__]
    first = lines[0]
    values = next((line[7:] for line in lines if line.startswith("assert ")), "")
    if not first.startswith("assert "):
        telling = re.match(r"found |[\d,.]+ ", values) and len(values) <= _VALUE_CHARACTERS
        first = f"{first}: {values}" if telling else first
    elif answer := re.search(r"where (?:True|False) = (answered .*)\.ok", str(error)):
        first = answer[1]
    else:
        frames = extract_tb(error.__traceback__)
        subject = _SUBJECT.search(frames[-1].line or "") if frames else None
        first = re.sub(r"^not (.*)", r"found \1, expected none", values)
        first = re.sub(r"^(\[\]|\{\}|set\(\)|''|None|0|0\.0)$", "found none", first)
        first = "a check did not hold" if values in {"False", "not True"} else first
        first = f"{subject[1]}: {first}" if subject and first.startswith("found ") else first
    return first[:_LINE_CHARACTERS]


def expectation(item: pytest.Item) -> str:
    """Return the first paragraph of a test's docstring."""
    text = inspect.getdoc(item.obj) or "" if isinstance(item, pytest.Function) else ""
    return text.partition("\n\n")[0]


def describe(item: pytest.Item, error: BaseException) -> str:
    """Return what was seen; for a failed assertion also the test's case and expectation."""
    if not isinstance(error, (AssertionError, pytest.fail.Exception)) or not expectation(item):
        return first_line(error)
    _, bracket, case = item.name.partition("[")
    label = f"Test {bracket}{case}".strip()
    return f"{first_line(error).rstrip('.')}. {label}: {expectation(item)}"
