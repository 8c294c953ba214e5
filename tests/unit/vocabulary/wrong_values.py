"""Variants of a JSON document with one value replaced, to test parsers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any


def variants(document: Any, values: Sequence[object]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield the path and the changed document, for each value at each path below the root."""
    if not isinstance(document, dict | list):
        return
    keys = document if isinstance(document, dict) else range(len(document))
    for key in keys:
        for path, value in [*(((), one) for one in values), *variants(document[key], values)]:
            changed = document.copy()
            changed[key] = value
            yield (key, *path), changed
