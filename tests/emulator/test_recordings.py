"""Every recorded exchange is replayed or listed as a deviation."""

import ast
import importlib
import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.emulator.replay import FOLDER, deviations, exchanges

_TESTS = sorted(FOLDER.glob("test_*.py"))


def _recordings() -> Iterator[str]:
    for path in sorted((FOLDER / "golden").glob("*.json")):
        if "exchanges" in json.loads(path.read_text("utf-8")):
            yield path.stem


def _names(recording: str) -> list[str]:
    return [exchange["name"] for exchange in exchanges(recording)]


def _texts(tree: ast.AST) -> set[str]:
    return {
        node.value
        for node in ast.walk(tree)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }


def _plays_all(tree: ast.AST) -> bool:
    """Return whether a test is parametrized by all cases of a recording, without a filter."""
    calls = {
        node
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in {"cases", "all_cases"}
    }
    chosen = {
        below
        for node in ast.walk(tree)
        if isinstance(node, ast.comprehension) and node.ifs
        for below in ast.walk(node.iter)
    }
    return bool(calls - chosen)


@cache
def _read(path: Path) -> tuple[set[str], bool]:
    """Return a test file's string literals, and whether it replays its recordings in full."""
    tree = ast.parse(path.read_text("utf-8"))
    return _texts(tree), _plays_all(tree)


def _compared(recording: str, names: list[str], path: Path) -> set[str]:
    """Return the names of those exchanges of a recording that a test file replays or mentions."""
    texts, plays_all = _read(path)
    if not texts & {recording, f"{recording}.json"}:
        return set()
    if plays_all:
        return set(names)
    module = importlib.import_module(f"tests.emulator.{path.stem}")
    listed = {
        name
        for value in vars(module).values()
        if isinstance(value, list | tuple)
        for name in value
        if isinstance(name, str)
    }
    return {name for name in names if name in listed or any(name in text for text in texts)}


@pytest.mark.parametrize("recording", list(_recordings()))
def test_every_recorded_exchange_is_covered(recording: str) -> None:
    """Each request recorded on a real cluster is used by a test or listed in deviations.yaml."""
    names = _names(recording)
    assert len(names) == len(set(names)), "two exchanges share a name"
    seen = set(deviations(recording))
    for path in _TESTS:
        seen |= _compared(recording, names, path)
    assert sorted(set(names) - seen) == []
