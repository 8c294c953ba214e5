"""Limits on the size of folders, files and functions."""

import ast
from collections import Counter
from pathlib import Path
from typing import Final

import pytest

from tests.repository.tree import PACKAGES, ROOT, SourceFile, parse, sources

FOLDER_FILES: Final = 18
FILE_LINES: Final = 500
ONE_CLASS_FILE_LINES: Final = 1000
FUNCTION_LINES: Final = 60


def length(node: ast.stmt) -> int:
    return (node.end_lineno or node.lineno) - node.lineno + 1


def allowed_lines(source: SourceFile) -> int:
    """Return a file's limit, which is higher for one class, so that none is cut up to meet it.

    A file is one class if its other classes and functions together are no longer than a function
    may be.
    """
    body = source.tree.body
    classes = [length(node) for node in body if isinstance(node, ast.ClassDef)]
    functions = [length(node) for node in body if isinstance(node, ast.FunctionDef)]
    if classes and sum(classes) - max(classes) + sum(functions) <= FUNCTION_LINES:
        return ONE_CLASS_FILE_LINES
    return FILE_LINES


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
        if (lines := source.text.count("\n")) > allowed_lines(source)
    }
    assert found == {}


@pytest.mark.parametrize(
    ("definitions", "allowed"),
    [
        ({"class A": 600}, ONE_CLASS_FILE_LINES),
        ({"class A": 600, "class B": 30, "def f()": 30}, ONE_CLASS_FILE_LINES),
        ({"class A": 600, "class B": 61}, FILE_LINES),
        ({"class A": 600, "def f()": 31, "def g()": 30}, FILE_LINES),
        ({"def f()": 10}, FILE_LINES),
    ],
)
def test_only_a_file_that_is_one_class_may_be_longer(
    tmp_path: Path, definitions: dict[str, int], allowed: int
) -> None:
    text = "".join(f"{head}:\n" + "    pass\n" * (lines - 1) for head, lines in definitions.items())
    (tmp_path / "a.py").write_text(text)
    assert allowed_lines(parse(tmp_path / "a.py", tmp_path)) == allowed


def test_functions_stay_small() -> None:
    """A function's docstring counts towards its length."""
    found = {
        f"{source.path.relative_to(ROOT)}:{node.lineno} {node.name}": lines
        for source in sources(*PACKAGES)
        for node in source.nodes
        if isinstance(node, ast.FunctionDef) and (lines := length(node)) > FUNCTION_LINES
    }
    assert found == {}


def test_the_minimal_plugin_stays_small() -> None:
    """The manual says that the minimal plugin has at most 600 lines."""
    names = ("plugin", "delivery", "cluster", "clock")
    modules = [parse(ROOT / f"conformance/minimal/{name}.py") for name in names]
    assert sum(module.text.count("\n") for module in modules) <= 600
