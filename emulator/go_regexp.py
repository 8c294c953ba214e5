"""Compiles regular expressions that were written for Go, as those of CRDs are.

Go lets a flag such as `(?i)` stand anywhere, and applies it up to the end of the enclosing group.
Python accepts that form only at the very beginning, so it is rewritten as `(?i:...)`.
"""

from __future__ import annotations

import functools
import re
from typing import Final

_TOKEN: Final = re.compile(
    r"""
    \\.                                # an escaped character
    | \[ \^? \]? (?:\\.|[^\]\\])* \]   # a class, in which brackets and bars are plain characters
    | \(\? (?P<flags>[ims-]+) \)
    | .
    """,
    re.DOTALL | re.VERBOSE,
)


@functools.lru_cache(maxsize=512)
def compile_go(pattern: str) -> re.Pattern[str]:
    """Return the Python form of a pattern. Raises re.error."""
    parts: list[str] = []
    scopes: list[list[str]] = [[]]  # for each open group, the flags that were set in it
    for token in _TOKEN.finditer(pattern):
        text, ends = token[0], ")" * len(scopes[-1])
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
        parts.append(text)
    return re.compile("".join(parts) + ")" * len(scopes[-1]))
