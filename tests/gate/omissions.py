"""Lets a release check report its skipped tests to the runner, which an exit status cannot do.

The runner names a file in an environment variable, and the check appends lines to it.
"""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

VARIABLE: Final = "GATE_OMISSIONS"


def report(ran: int, reasons: Sequence[str]) -> None:
    """Record how many tests ran and why each other was skipped, if GATE_OMISSIONS names a file."""
    _append(os.environ.get(VARIABLE, ""), ran, reasons)


def read(file: Path) -> tuple[int, list[str]]:
    """Return the number of tests that ran and the skip reasons, from a file that `report` wrote."""
    entries = [json.loads(line) for line in file.read_text("utf-8").splitlines()]
    return sum(ran for ran, _ in entries), [reason for _, each in entries for reason in each]


def _append(file: str, ran: int, reasons: Sequence[str]) -> None:
    if file:
        with Path(file).open("a", encoding="utf-8") as lines:
            lines.write(json.dumps([ran, reasons]) + "\n")


def pytest_configure(config: pytest.Config) -> None:
    """Make pytest report the tests that it skips; the root conftest.py loads this module."""
    config.pluginmanager.register(_SkippedTests())


class _SkippedTests:
    def __init__(self) -> None:
        # Workers, and the pytest runs that some tests start, must not report as well.
        self._file = os.environ.pop(VARIABLE, "")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        stats = terminalreporter.stats
        reasons = [each.longrepr[2].removeprefix("Skipped: ") for each in stats.get("skipped", ())]
        _append(self._file, len(stats.get("passed", ())), reasons)
