"""The reports submitted under docs/conformance/reports, as shown in the generated docs."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from spec_tests.report.summary import NOT_TRIED, by_level

FOLDER: Final = Path("conformance/reports")
"""Relative to docs."""


@dataclass(frozen=True, slots=True)
class SubmittedReport:
    """One submitted report.json."""

    file: str
    name: str
    """The implementation, its version and the target."""
    verdicts: Mapping[str, str]


def read(docs: Path) -> list[SubmittedReport]:
    """Return the reports in the order of their names."""
    found = []
    for file in sorted((docs / FOLDER).glob("*.json")):
        document = json.loads(file.read_text(encoding="utf-8"))
        target = document["target"]
        verdicts = {rule["id"]: rule["verdict"] for rule in document["rules"]}
        name = f"{target['name']} {target['version']}, {target['kind']}"
        found.append(SubmittedReport(file.name, name, verdicts))
    return found


def table(reports: Sequence[SubmittedReport]) -> Iterator[str]:
    """Yield the lines of a table of passed rules by implementation and level."""
    if not reports:
        yield "None has been handed in yet."
        return
    yield "| implementation, target | rules passed, by level |"
    yield "| --- | --- |"
    for report in reports:
        shares = "; ".join(f"{name} {share}" for name, share in by_level(report.verdicts).items())
        yield f"| [{report.name}]({FOLDER}/{report.file}) | {shares} |"


def verdict_links(rule: str, reports: Sequence[SubmittedReport]) -> list[str]:
    """Return each report's verdict on a rule, as links from a page of docs/rules."""
    return [
        f"[{report.name}: {verdict}](../{FOLDER}/{report.file})"
        for report in reports
        if (verdict := report.verdicts.get(rule, "untested")) not in NOT_TRIED
    ]
