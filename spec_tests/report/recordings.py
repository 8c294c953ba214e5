"""Generates docs/recordings.md's tables of recorded exchanges and the emulator's deviations."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import yaml

BEGIN: Final = "<!-- begin: made by `make docs` -->"
END: Final = "<!-- end -->"


def fill(root: Path, page: str) -> str:
    """Return the text of docs/recordings.md with its tables generated anew."""
    tests = root / "tests" / "emulator"
    return between_marks(page, [*_recordings(tests), "", *_deviations(tests)])


def between_marks(page: str, lines: Iterable[str]) -> str:
    """Replace a page's text between `BEGIN` and `END`. Raise ValueError if either is missing."""
    if BEGIN not in page or END not in page:
        raise ValueError(f"the page needs the lines {BEGIN} and {END}")
    head = page.partition(BEGIN)[0]
    tail = page.partition(END)[2]
    return f"{head}{BEGIN}\n" + "\n".join(lines) + f"\n{END}{tail}"


def _recordings(tests: Path) -> Iterator[str]:
    sources = {path: path.read_text(encoding="utf-8") for path in sorted(tests.rglob("test_*.py"))}
    yield "| recording | what it shows | exchanges | replayed by |"
    yield "| --- | --- | --: | --- |"
    for path in sorted((tests / "golden").glob("*.json")):
        document = json.loads(path.read_text(encoding="utf-8"))
        if "exchanges" not in document:
            continue  # a fixture of the recordings
        users = [
            f"`{source.relative_to(tests).as_posix()}`"
            for source, text in sources.items()
            if f'"{path.stem}"' in text or f'"{path.name}"' in text
        ]
        title = document["title"].replace("|", "/")
        count = len(document["exchanges"])
        yield f"| {path.stem} | {title} | {count} | {', '.join(users) or 'nothing yet'} |"


def _deviations(tests: Path) -> Iterator[str]:
    known = yaml.safe_load((tests / "deviations.yaml").read_text(encoding="utf-8"))
    yield "Deliberate differences from the recordings:"
    yield ""
    yield "| recording | exchange | why |"
    yield "| --- | --- | --- |"
    for recording, exchanges in sorted(known.items()):
        for exchange, reason in exchanges.items():
            yield f"| {recording} | {exchange} | {reason.strip()} |"
