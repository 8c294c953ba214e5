"""A pytest plugin that breaks the implementation.

Loaded by `python -m tests.mutants` with `-p`; nothing else loads it.
"""

from __future__ import annotations

from typing import Final

import pytest

from tests.mutants import MUTANTS

_PATCH: Final = pytest.StashKey[pytest.MonkeyPatch]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that the launcher uses."""
    parser.addoption("--mutant", choices=sorted(MUTANTS), help="break the implementation so")


def pytest_configure(config: pytest.Config) -> None:
    """Apply the mutant before anything runs."""
    patch = config.stash[_PATCH] = pytest.MonkeyPatch()
    if name := config.getoption("--mutant"):
        MUTANTS[name].apply(patch)


def pytest_unconfigure(config: pytest.Config) -> None:
    """Undo the patches."""
    config.stash[_PATCH].undo()
