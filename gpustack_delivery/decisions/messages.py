"""Wording shared by conditions, denials and warnings."""

import json
from collections.abc import Sequence
from typing import Final

INVALID_SELECTOR: Final = (
    "nodeSelector has an invalid expression: operators are In, NotIn, Exists and DoesNotExist, "
    "and only the first two take values"
)


def abbreviate(
    items: Sequence[str], *, limit: int = 3, separator: str = ", ", rest: str = " and {} more"
) -> str:
    """Join the first items and count the rest: `a, b, c and 2 more`."""
    shown = separator.join(items[:limit])
    if len(items) > limit:
        return shown + rest.format(len(items) - limit)
    return shown


def quoted(text: str) -> str:
    """Quote a text for JSON and YAML; it is escaped to ASCII if any character is unprintable."""
    return json.dumps(text, ensure_ascii=not text.isprintable())


def count(number: int, noun: str) -> str:
    """Return `1 node` or `2 nodes`."""
    if number == 1:
        return f"1 {noun}"
    return f"{number} {noun}s"
