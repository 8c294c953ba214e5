"""The last result of each periodic piece, in a file of its own that is committed."""

import json
import os
import platform
import re
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from tests.cluster.releases import LATEST_VERSION
from tests.gate.parts import Part
from tests.gate.runner import Outcome, Result

FOLDER: Final = Path("docs/checks")


@dataclass(frozen=True, slots=True)
class Record:
    """One run of a periodic piece.

    Args:
        previous_release: the newest release at that time. It is compared instead of the commit,
            which a rebase or a shallow clone may have lost.
    """

    outcome: str
    note: str
    seconds: int
    commit: str
    previous_release: str
    date: str
    cpu: str


def load(piece: Part) -> Record | None:
    """Return a piece's last result, or None if it has never run."""
    try:
        return Record(**json.loads(_file(piece).read_text("utf-8")))
    except FileNotFoundError:
        return None


def store(piece: Part, result: Result, commit: str) -> None:
    """Atomically replace a piece's last result."""
    record = Record(
        outcome=result.outcome,
        note=result.note,
        seconds=round(result.seconds),
        commit=commit,
        previous_release=LATEST_VERSION,
        date=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        cpu=_cpu(),
    )
    FOLDER.mkdir(parents=True, exist_ok=True)
    draft = FOLDER / "draft"
    draft.write_text(json.dumps(asdict(record), indent=1) + "\n", "utf-8")
    draft.replace(_file(piece))


def why_due(piece: Part) -> str:
    """Return why a piece has to run before the next release, or "" if it need not."""
    record = load(piece)
    if record is None:
        return "no result is stored"
    if not Outcome(record.outcome).is_a_pass:
        return f"it failed at {record.commit}"
    if record.previous_release != LATEST_VERSION:
        return f"it has not passed since {LATEST_VERSION}"
    return ""


def stalest_first(pieces: Iterable[Part]) -> list[Part]:
    """Return first the pieces that are due and then the others, each from the oldest result."""

    def freshness(piece: Part) -> tuple[bool, str]:
        record = load(piece)
        return not why_due(piece), record.date if record else ""

    return sorted(pieces, key=freshness)


def _file(piece: Part) -> Path:
    return FOLDER / f"{piece.name}.json"


def _cpu() -> str:
    named = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text("utf-8"))
    model = named[1] if named else platform.machine()
    return f"{os.cpu_count()} cores of {model}"
