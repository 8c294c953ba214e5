"""The part of JSONPath that printer columns, selectable fields and scale paths use.

Fields, indexes, wildcards, quoted fields and filters that compare one field with a literal.
Anything else raises an error that names it.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any

Step = Callable[[Any], Iterator[Any]]
_TOKEN = re.compile(
    r"\.(?P<field>[A-Za-z_$][\w$/\x00-]*)"
    r"|\[(?P<index>-?\d+)\]"
    r"|(?P<all>\.\*|\[\*\])"
    r"|\['(?P<quoted>[^']*)'\]"
    r"|\[\?\(@\.(?P<key>[\w.-]+)\s*(?P<operator>==|!=)\s*(?P<literal>'[^']*'|\"[^\"]*\"|true|false|-?\d+)\)\]"
)


class UnsupportedPathError(ValueError):
    """A JSONPath outside the supported subset."""


class JsonPath:
    def __init__(self, text: str) -> None:
        self._steps: list[Step] = []
        position = 0
        escaped = text.replace("\\.", "\0")  # NUL stands for an escaped dot
        while position < len(escaped):
            found = _TOKEN.match(escaped, position)
            if found is None:
                raise UnsupportedPathError(
                    f"the JSONPath {text} is not emulated from position {position} on"
                )
            self._steps.append(_step(found))
            position = found.end()

    def first(self, value: Any) -> Any:
        """Return the first value that the path matches, or None."""
        found = [value]
        for step in self._steps:
            found = [below for one in found for below in step(one)]
        return found[0] if found else None


def _step(found: re.Match[str]) -> Step:
    if found["field"] is not None:
        return _field(found["field"])
    if found["quoted"] is not None:
        return _field(found["quoted"])
    if found["index"] is not None:
        return _index(int(found["index"]))
    if found["all"] is not None:
        return _every
    return _filter(found["key"].split("."), found["operator"], found["literal"])


def _field(name: str) -> Step:
    name = name.replace("\0", ".")

    def step(value: Any) -> Iterator[Any]:
        if isinstance(value, dict) and name in value:
            yield value[name]

    return step


def _index(index: int) -> Step:
    def step(value: Any) -> Iterator[Any]:
        if isinstance(value, list) and -len(value) <= index < len(value):
            yield value[index]

    return step


def _every(value: Any) -> Iterator[Any]:
    if isinstance(value, dict):
        yield from value.values()
    elif isinstance(value, list):
        yield from value


def _filter(key: list[str], operator: str, literal: str) -> Step:
    wanted: Any
    if literal[0] in "'\"":
        wanted = literal[1:-1]
    else:
        wanted = {"true": True, "false": False}.get(literal, literal)
    wants_equal = operator == "=="

    def step(value: Any) -> Iterator[Any]:
        if not isinstance(value, list):
            return
        for element in value:
            is_equal = _filtered_field(element, key) == wanted
            if is_equal == wants_equal:
                yield element

    return step


def _filtered_field(value: Any, key: list[str]) -> Any:
    """Return the field that a filter compares. A number becomes text, like the filter's literal."""
    for part in key:
        if not isinstance(value, dict):
            return None
        value = value.get(part)
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    return value
