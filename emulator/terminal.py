"""Argument parsing and one-line errors for the commands of the emulator and the suite."""

import argparse
from collections.abc import Callable
from typing import Any, Final, NoReturn

_LONGEST_LINE: Final = 1000


class Parser(argparse.ArgumentParser):
    """An argument parser with one-line errors and no abbreviated flags."""

    def __init__(self, *args: Any, **options: Any) -> None:
        options.setdefault("allow_abbrev", False)
        super().__init__(*args, **options)

    def error(self, message: str) -> NoReturn:
        """Print the error and exit with status 2."""
        self.exit(2, f"{self.prog}: {one_line(message)}; see --help\n")


def whole_number(least: int, most: int) -> Callable[[str], int]:
    """Return the `type` of a flag that takes a whole number within bounds."""

    def read(text: str) -> int:
        number = -1
        if text.isascii() and text.isdigit() and len(text) <= 18:
            number = int(text)
        if not least <= number <= most:
            raise argparse.ArgumentTypeError(f"must be from {least} to {most}: {text!r}")
        return number

    return read


def plain(text: str) -> str:
    """Escape unprintable characters."""
    return "".join(_escaped(character) for character in text)


def _escaped(character: str) -> str:
    if character.isprintable():
        return character
    return character.encode("unicode_escape").decode("ascii")


def one_line(message: str) -> str:
    """Return a message as one printable line, shortened in the middle if it is huge."""
    text = plain(message)
    half = _LONGEST_LINE // 2
    if len(text) <= _LONGEST_LINE:
        return text
    return f"{text[:half]} […] {text[-half:]}"
