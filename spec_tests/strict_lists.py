"""Reads the lists of expected failures and of unused permissions."""

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest


@dataclass(frozen=True, slots=True)
class ExpectedFailures:
    """For each rule that is known to fail, why it does, and the tests in which it does."""

    reasons: Mapping[str, str]
    tests: Mapping[str, tuple[str, ...]]

    def names(self, rule: str, nodeid: str) -> bool:
        """Return whether a rule's entry names a test."""
        return any(is_named(nodeid, name) for name in self.tests.get(rule, ()))


def name_of(nodeid: str) -> str:
    """Return a test's name with its case, such as `test_a_mount[contract]`."""
    return nodeid.partition("::")[2]


def is_named(nodeid: str, name: str) -> bool:
    """Return whether a name means a test. Without a case in brackets, it means all cases."""
    return name in (name_of(nodeid), name_of(nodeid).partition("[")[0])


def expected_failures(config: pytest.Config) -> ExpectedFailures:
    """Read the file of `--expected-failures`. An entry that is only a reason names no test.

    Raises:
        pytest.UsageError: the file has another form.
    """
    option = "--expected-failures"
    why: dict[str, str] = {}
    tests: dict[str, tuple[str, ...]] = {}
    for rule, entry in _table(config, option).items():
        match entry:
            case str(reason) if reason.strip():
                why[rule] = reason
            case {"reason": str(reason), "tests": list(names), **rest} if (
                reason.strip() and not rest and all(isinstance(name, str) for name in names)
            ):
                why[rule] = reason
                tests[rule] = tuple(names)
            case _:
                raise pytest.UsageError(
                    f"{option} {config.getoption(option)}: {rule} must have the form "
                    '{reason = "why", tests = ["test_name"]}'
                )
    return ExpectedFailures(why, tests)


def reasons(config: pytest.Config, option: str) -> Mapping[str, str]:
    """Read the TOML file of `entry = "reason"` that an option names; {} without the option.

    Raises:
        pytest.UsageError: the file is not a flat TOML table of reasons.
    """
    table = _table(config, option)
    for entry, reason in table.items():
        if not isinstance(reason, str) or not reason.strip():
            raise pytest.UsageError(f"{option} {config.getoption(option)}: {entry} gives no reason")
    return table


def _table(config: pytest.Config, option: str) -> Mapping[str, Any]:
    file: Path | None = config.getoption(option)
    if file is None:
        return {}
    try:
        return tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise pytest.UsageError(f"{option} {file}: {error}") from error
