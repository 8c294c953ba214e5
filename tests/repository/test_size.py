"""Limits on the length of files and functions."""

from __future__ import annotations

import ast
from collections import Counter
from typing import Final

from tests.repository.tree import PACKAGES, ROOT, parse, sources

FOLDER_FILES: Final = 18
FILE_LINES: Final = 500
FUNCTION_LINES: Final = 60


def test_folders_stay_small() -> None:
    files = Counter(
        source.package
        for source in sources("gpustack_delivery")
        if source.path.name != "__init__.py"
    )
    assert {folder: count for folder, count in files.items() if count > FOLDER_FILES} == {}


def test_files_stay_small() -> None:
    found = {
        str(source.path.relative_to(ROOT)): lines
        for source in [*sources(*PACKAGES), parse(ROOT / "conftest.py")]
        if (lines := source.text.count("\n")) > FILE_LINES
    }
    assert found == {}


def test_functions_stay_small() -> None:
    """A function's docstring counts towards its length."""
    found = {
        f"{source.path.relative_to(ROOT)}:{node.lineno} {node.name}": lines
        for source in sources(*PACKAGES)
        for node in source.nodes
        if isinstance(node, ast.FunctionDef)
        and (lines := (node.end_lineno or node.lineno) - node.lineno + 1) > FUNCTION_LINES
    }
    assert found == {}


def test_the_minimal_plugin_stays_small() -> None:
    """The manual says that the minimal plugin has at most 600 lines."""
    names = ("plugin", "delivery", "cluster", "clock")
    modules = [parse(ROOT / f"conformance/minimal/{name}.py") for name in names]
    assert sum(module.text.count("\n") for module in modules) <= 600
