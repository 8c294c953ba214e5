"""Reads the lists of expected failures and of unused permissions."""

import tomllib
from collections.abc import Mapping
from pathlib import Path

import pytest


def expected_failures(config: pytest.Config) -> Mapping[str, str]:
    """Return the rules that are expected to fail, each with its reason. Raises UsageError."""
    return reasons(config, "--expected-failures")


def reasons(config: pytest.Config, option: str) -> Mapping[str, str]:
    """Read the TOML file of `entry = "reason"` that an option names; {} without the option.

    Raises:
        pytest.UsageError: the file is not a flat TOML table of reasons.
    """
    file: Path | None = config.getoption(option)
    if file is None:
        return {}
    try:
        table = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise pytest.UsageError(f"{option} {file}: {error}") from error
    for entry, reason in table.items():
        if not isinstance(reason, str) or not reason.strip():
            raise pytest.UsageError(f"{option} {file}: {entry} gives no reason")
    return table
