"""Compiles regular expressions that were written for Go, as those of CRDs are.

Go lets a flag such as `(?i)` stand anywhere, and applies it up to the end of the enclosing group.
Python accepts that form only at the very beginning, so it is rewritten as `(?i:...)`.

In Go, `$` does not match before a final newline, classes such as `\\w` hold only ASCII, and there
are named classes such as `[[:space:]]`. Unicode classes such as `\\pL` do not compile here.
"""

import functools
import re
from typing import Final

from emulator.errors import MISTAKE_OR_GAP

_TOKEN: Final = re.compile(
    r"""
    \\.                                               # an escaped character
    | \[ \^? \]? (?:\[:\^?[a-z]+:\]|\\.|[^\]\\])* \]  # a class, in which bars are plain characters
    | \(\? (?P<flags>[ims-]+) \)
    | \{,
    | .
    """,
    re.DOTALL | re.VERBOSE,
)
_REPLACEMENTS: Final = {
    "$": r"(?=\Z|\n^)",  # `^` matches after a newline only under the flag m
    r"\z": r"\Z",
    "{,": r"\{,",  # without a lower bound, Go reads the braces as plain text
}
_MISTAKES: Final = re.compile(
    r"missing \)|unbalanced parenthesis|unterminated character set|bad escape \(end of pattern\)"
    r"|min repeat greater|bad character range \w-\w|nothing to repeat at position 0"
)
"""Matches Python's errors for patterns that Go rejects too, unless they quote with `\\Q`."""
_NAMED: Final = re.compile(r"(?<=.)\[:(\^?[a-z]+):\]")
_CLASSES: Final = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "ascii": r"\x00-\x7f",
    "blank": r"\t ",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": r"\d",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r"\s",
    "upper": "A-Z",
    "word": r"\w",
    "xdigit": "0-9A-Fa-f",
}


class UnreadablePatternError(re.PatternError):
    """A pattern that does not compile here, although Go may accept it."""


@functools.lru_cache(maxsize=512)
def compile_go(pattern: str) -> re.Pattern[str]:
    """Compile a Go regular expression. Raises re.error, which says if Go might accept it."""
    try:
        return re.compile(_translated(pattern), re.ASCII)
    except re.error as error:
        # The error's position is left out, because it refers to the translated pattern.
        certain = _MISTAKES.match(str(error)) and r"\Q" not in pattern
        if certain:
            raise re.error(error.msg) from None
        raise UnreadablePatternError(f"{error.msg}; {MISTAKE_OR_GAP}") from None


def _translated(pattern: str) -> str:
    parts: list[str] = []
    scopes: list[list[str]] = [[]]  # for each open group, the flags that were set in it
    for token in _TOKEN.finditer(pattern):
        text = token[0]
        ends = ")" * len(scopes[-1])
        if token["flags"]:
            text = f"(?{token['flags']}:"
            scopes[-1].append(text)
        elif text == "(":
            scopes.append([])
        elif text == "|":
            text = f"{ends}|{''.join(scopes[-1])}"
        elif text == ")":
            if len(scopes) == 1:
                raise re.error("unbalanced parenthesis", pattern, token.start())
            scopes.pop()
            text = f"{ends})"
        parts.append(_REPLACEMENTS.get(text) or _NAMED.sub(_members, text))
    return "".join(parts) + ")" * len(scopes[-1])


def _members(named: re.Match[str]) -> str:
    if named[1] not in _CLASSES:
        raise re.error(f"unknown class {named[0]}")
    return _CLASSES[named[1]]
