"""One word for one thing: no two public classes of the implementation share a name."""

from __future__ import annotations

import ast
from collections import defaultdict
from typing import Final

from tests.house.tree import sources

# The node plugin and the worker do not import each other, and each has its own metrics.
_SHARED: Final = frozenset({"Metrics"})


def test_class_names_are_unique() -> None:
    """A class name stands for one class in the whole implementation."""
    places = defaultdict(list)
    for source in sources("gpustack_delivery"):
        for node in source.tree.body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(source.module)
    assert {
        name: found for name, found in places.items() if len(found) > 1 and name not in _SHARED
    } == {}
