"""Variants of a JSON document with one value replaced, to test parsers."""

from collections.abc import Iterator, Sequence
from typing import Any


def variants(document: Any, values: Sequence[object]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield (path, copy of the document) with each nested field replaced by each of `values`."""
    if not isinstance(document, dict | list):
        return
    keys = document if isinstance(document, dict) else range(len(document))
    for key in keys:
        for path, value in [*(((), one) for one in values), *variants(document[key], values)]:
            changed = document.copy()
            changed[key] = value
            yield (key, *path), changed
