"""Converts the parameters of commands from text."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

_BOOLEANS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


class CommandError(Exception):
    """An invalid or failed command; the message says how to correct it."""


def convert(what: str, text: str, type_: str) -> int | float | str | bool | bytes | Path:
    """Return a parameter's value as the first of its types that the text fits.

    Args:
        what: names the parameter in the message.
        type_: as annotations write it, such as `int | str | None`.

    Raises:
        CommandError: the text fits none.
    """
    kinds = type_.split(" | ")
    for kind in kinds:
        if kind == "bool" and text.lower() in _BOOLEANS:
            return _BOOLEANS[text.lower()]
        if kind in {"int", "float"}:
            with suppress(ValueError):
                return int(text) if kind == "int" else float(text)
        if kind == "str":
            return text
        if kind == "bytes":
            return text.encode()
        if kind == "Path":
            return Path(text)
    wanted = {
        "int": "a whole number",
        "float": "a number of seconds or percent",
        "bool": "true or false",
    }
    raise CommandError(f"{what}={text}: it takes {wanted.get(kinds[0], kinds[0])}")
