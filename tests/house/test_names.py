"""One word for one thing: no two public classes share a name where a reader meets both."""

from __future__ import annotations

import ast
from collections import defaultdict

import pytest

from tests.house.tree import sources


# The two groups do not import each other, and each has its own HTTP server, clock and informer.
@pytest.mark.parametrize("packages", ["gpustack_delivery", "emulator spec_tests"])
def test_class_names_are_unique(packages: str) -> None:
    """A name stands for one class in the product, and for one in the emulator and the suite."""
    places = defaultdict(list)
    for source in sources(*packages.split()):
        for node in source.tree.body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(source.module)
    assert {name: found for name, found in places.items() if len(found) > 1} == {}
