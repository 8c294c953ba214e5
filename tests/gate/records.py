"""The last result of each release check, in a file of its own that is committed."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from tests.cluster.releases import LATEST_VERSION
from tests.gate.parts import KIND, Part
from tests.gate.runner import Outcome, Result

FOLDER: Final = Path("docs/checks")
SHARES: Final = FOLDER / "kind-shares"
"""Where the reports of the checks on kind wait for each other, which may take several machines."""


@dataclass(frozen=True, slots=True)
class Record:
    """One run of a release check.

    Args:
        previous_release: the newest release at that time. It is compared instead of the commit,
            which a rebase or a shallow clone may have lost.
    """

    outcome: str
    note: str
    commit: str
    previous_release: str


def load(check: Part) -> Record | None:
    """Return a check's last result, or None if it has never run."""
    try:
        return Record(**json.loads(_file(check).read_text("utf-8")))
    except FileNotFoundError:
        return None


def store(check: Part, result: Result, commit: str) -> None:
    """Atomically replace a check's last result."""
    record = Record(result.outcome, result.note, commit, LATEST_VERSION)
    FOLDER.mkdir(parents=True, exist_ok=True)
    draft = FOLDER / "draft"
    draft.write_text(json.dumps(asdict(record), indent=1) + "\n", "utf-8")
    draft.replace(_file(check))


def why_due(check: Part) -> str | None:
    """Return why a check has to run before the next release, or None if it need not."""
    record = load(check)
    if record is None:
        return "no result is stored"
    if not Outcome(record.outcome).is_a_pass:
        return f"it failed at {record.commit}"
    if record.previous_release != LATEST_VERSION:
        return f"it has not passed since {LATEST_VERSION}"
    if check in KIND and all(share.exists() for share in shares()):  # a merge would remove them
        return "the reports of the checks on kind do not agree, so the stored one is not replaced"
    return None


def shares() -> list[Path]:
    """Return where the checks on kind leave their reports, until those are merged."""
    return [SHARES / f"{check.name}.json" for check in KIND]


def _file(check: Part) -> Path:
    return FOLDER / f"{check.name}.json"
