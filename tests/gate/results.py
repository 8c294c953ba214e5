"""Stores the result of each release check under the hash of its input files."""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from tests.gate.parts import Part

FOLDER: Final = Path(".gate")
"""The folder of the stored results. It is not under build/, which `make release` removes."""


class Outcome(StrEnum):
    """How a release check ended."""

    PASSED = "passed"
    PASSED_IN_PART = "passed in part"
    FAILED = "FAILED"
    NOT_RUN = "not run"


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a release check's latest run.

    Args:
        note: what was not run, and why.
        reasons: why tests were skipped in a part that passed in part.
        starts: how often the part has begun with these inputs.
        failures: how often it has failed with them, so that a second try hides nothing.
    """

    outcome: str
    seconds: float = 0
    note: str = ""
    reasons: Sequence[str] = ()
    starts: int = 0
    failures: int = 0

    @property
    def passed(self) -> bool:
        """Return whether the check passed, even if some of its tests were skipped."""
        return self.outcome in (Outcome.PASSED, Outcome.PASSED_IN_PART)


def output_folder(part: Part) -> Path:
    """Return the folder in which a check leaves files for later checks."""
    return FOLDER / part.name / "output"


def load(part: Part, inputs: str) -> Result:
    """Return a check's stored result for the hash `inputs`, or NOT_RUN if there is none."""
    try:
        text = (FOLDER / part.name / f"{inputs}.json").read_text("utf-8")
        return Result(**json.loads(text))
    except (FileNotFoundError, json.JSONDecodeError):  # a power cut can leave an empty file
        return Result(Outcome.NOT_RUN)


def store(part: Part, inputs: str, result: Result) -> None:
    """Atomically store a check's result under the hash `inputs`."""
    draft = FOLDER / part.name / "draft"
    draft.parent.mkdir(parents=True, exist_ok=True)
    draft.write_text(json.dumps(asdict(result), indent=1) + "\n", "utf-8")
    draft.replace(draft.with_name(f"{inputs}.json"))


def discard_output(part: Part, inputs: str) -> None:
    """Empty a check's output folder, and delete its results for other inputs, which rely on it."""
    for file in (FOLDER / part.name).glob("*.json"):
        if file.stem != inputs:
            file.unlink()
    shutil.rmtree(output_folder(part), ignore_errors=True)
    output_folder(part).mkdir()
