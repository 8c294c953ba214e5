"""The result of each part, and their store, from which the gate resumes on the same commit."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

FOLDER: Final = Path(".gate")
"""Not under build/, which `make release` removes."""


class Outcome(StrEnum):
    """How a part ended."""

    PASSED = "passed"
    PASSED_IN_PART = "passed in part"
    FAILED = "FAILED"
    NOT_RUN = "not run"


@dataclass(frozen=True, slots=True)
class Result:
    """One part's latest run.

    Args:
        note: what was not run, and why.
        failures: how often the part has failed on this commit, so that a second try hides nothing.
        reasons: why tests were skipped in a part that passed in part.
    """

    outcome: str
    seconds: float = 0
    note: str = ""
    failures: int = 0
    reasons: Sequence[str] = ()

    @property
    def passed(self) -> bool:
        """Return whether the part ran, and nothing in it failed."""
        return self.outcome in (Outcome.PASSED, Outcome.PASSED_IN_PART)


def clean_commit() -> str:
    """Return the commit that is checked out, or "" if there is none or the files differ from it."""
    try:
        changes = _git("status", "--porcelain", "--untracked-files=normal")
        commit = _git("rev-parse", "HEAD")
    except (OSError, subprocess.CalledProcessError):
        return ""
    return "" if changes else commit


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=True)  # noqa: S603, S607 - fixed words
    return done.stdout.strip()


def load(commit: str) -> dict[str, Result]:
    """Return the stored results of a commit, by target."""
    file = FOLDER / f"{commit}.json"
    stored = json.loads(file.read_text("utf-8")) if file.exists() else {}
    return {target: Result(**fields) for target, fields in stored.items()}


def store(commit: str, results: dict[str, Result]) -> None:
    """Replace the stored results of a commit in one step, so that a kill leaves a whole file."""
    FOLDER.mkdir(exist_ok=True)
    draft = FOLDER / "draft"
    fields = {target: asdict(result) for target, result in results.items()}
    draft.write_text(json.dumps(fields, indent=1) + "\n", "utf-8")
    draft.replace(FOLDER / f"{commit}.json")
