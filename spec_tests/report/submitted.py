"""The reports stored under docs/conformance/reports, as shown in the generated docs.

A stored report is a statement about the implementation and the suite that it names. What is shown
of it comes from the report, so it stays the same when the tests or the programs change.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from spec_tests.registry import RuleCatalogue
from spec_tests.report import origin
from spec_tests.report.html import Report, as_html, side_by_side
from spec_tests.report.merging import read_run
from spec_tests.report.summary import (
    RESULTS,
    ReportedRule,
    by_omission,
    counted,
    stated_levels,
    suite_name,
)

FOLDER: Final = Path("conformance/reports")
"""Relative to docs."""
COMPARISON: Final = "conformance/comparison.html"
"""The page that shows all stored reports side by side, relative to docs."""
_OURS: Final = "gpustack-delivery"


class EditedReport(ValueError):
    """A stored report is not what its run wrote."""


@dataclass(frozen=True, slots=True)
class SubmittedReport:
    """One stored report.json."""

    stem: str
    document: Mapping[str, Any]

    @property
    def name(self) -> str:
        """Return the implementation, its version and the target."""
        target = self.document["target"]
        return _plain(f"{target['name']} {target['version']}, {target['kind']}")

    @property
    def is_ours(self) -> bool:
        """Return whether the report is of the reference implementation."""
        return bool(self.document["target"]["name"] == _OURS)

    @property
    def label(self) -> str:
        """Return a name that is short enough to stand beside every rule."""
        if self.is_ours:
            return _plain(self.document["target"]["kind"])
        return _plain(self.stem)

    @property
    def page(self) -> str:
        """Return the path of its Markdown page, relative to docs."""
        return f"{FOLDER}/{self.stem}.md"

    @property
    def html(self) -> str:
        """Return the path of its HTML page. On the site, STEM.html is its Markdown page."""
        return f"{FOLDER}/{self.stem}-report.html"

    @property
    def suite(self) -> str:
        """Return the version and the commit of the suite that made it."""
        return _plain(suite_name(self.document))

    @property
    def made(self) -> str:
        """Return the run's date and its suite, with any caveats."""
        run = self.document.get("run", {})  # the reports of the first releases have none
        made = f"{_plain(run.get('date', '')[:10]) or 'date unknown'}, {self.suite}"
        if run.get("complete") is False:
            made += "; only a part of the suite ran"
        if run.get("repeated"):
            made += f"; repeated: {_plain(', '.join(run['repeated']))}"
        return made


def read(docs: Path) -> list[SubmittedReport]:
    """Return our reports and then the others, each in the order of their names.

    Raises:
        EditedReport: one does not match its checksum.
    """
    found = []
    for file in sorted((docs / FOLDER).glob("*.json")):
        document = json.loads(file.read_text(encoding="utf-8"))
        suite = document["suite"]
        # The reports of the first releases have neither a fingerprint nor a checksum.
        if "tests" in suite and document.get(origin.CHECKSUM) != origin.checksum(document):
            raise EditedReport(
                f"{FOLDER}/{file.name} was edited: restore it, or run the suite again"
            )
        found.append(SubmittedReport(file.stem, document))
    return sorted(found, key=lambda report: (not report.is_ours, report.stem))


def table(reports: Sequence[SubmittedReport]) -> Iterator[str]:
    """Yield the lines of a table with each report's origin and levels."""
    if not reports:
        yield "No report has been submitted yet."
        return
    yield "| implementation, target | run | levels | rules |"
    yield "| --- | --- | --- | --- |"
    for report in reports:
        rules = report.document["rules"]
        levels = stated_levels(report.document)
        named = {word: [name for name in levels if levels[name].word == word] for word in RESULTS}
        results = "; ".join(f"**{word}:** {', '.join(of)}" for word, of in named.items() if of)
        link = f"[{report.name}]({report.html}) ([as text]({report.page}))"
        cells = [link, report.made, results]
        yield f"| {' | '.join(cells)} | {counted(rule['verdict'] for rule in rules)} |"


def pages(reports: Sequence[SubmittedReport], registry: RuleCatalogue) -> dict[str, str]:
    """Return each report as Markdown and as HTML, and their comparison, by path from docs."""
    made = {}
    columns = {}
    for report in reports:
        shown = Report(report.document, read_run(report.document))
        made[report.page] = _page(report, registry)
        made[report.html] = as_html(shown, "../../rules", f"../../{COMPARISON}") + "\n"
        columns[f"../{report.html}"] = shown
    return {**made, COMPARISON: side_by_side(columns, registry, "../rules") + "\n"}


def _page(report: SubmittedReport, registry: RuleCatalogue) -> str:
    """Return a report as a page that links each rule to docs/rules."""
    document = report.document
    suite = document["suite"]
    run = document.get("run", {})
    lines = [
        f"# {report.name}",
        "",
        f"<!-- Made by `make docs` from {report.stem}.json; an edit here is lost. -->",
        "",
        f"- Made: {report.made}",
        f"- Specification: {_plain(suite['specification'])}",
        f"- Command: {_plain(run.get('command', 'unknown'))}",
        f"- Features: {_plain(', '.join(document['target']['features'])) or 'none'}",
        f"- [HTML]({report.stem}-report.html), [the tests and the evidence]({report.stem}.json), "
        "[what the verdicts mean](../../conformance.md#verdicts)",
        *_cluster(document["target"].get("cluster")),
        "",
        "| level | result | rules |",
        "| --- | --- | --- |",
    ]
    levels = stated_levels(document)
    lines += [f"| {name} | {level.word} | {level.counts} |" for name, level in levels.items()]
    for heading, reasons in by_omission(document["rules"]).items():
        lines += ["", f"| rules | {heading.lower()} |", "| --: | --- |"]
        lines += [f"| {len(of)} | {_plain(reason)} |" for reason, of in reasons]
    lines += [
        "",
        "| rule | verdict | tests passed | why not the others |",
        "| --- | --- | --- | --- |",
    ]
    lines += [_row(rule, registry) for rule in document["rules"]]
    return "\n".join(lines) + "\n"


def _cluster(cluster: Mapping[str, Any] | None) -> Iterator[str]:
    if cluster:
        yield f"- Cluster: {_plain(cluster['platform'])}"
        yield from ("", "| node | runtime | GPU labels and resources |", "| --- | --- | --- |")
        for node in cluster["nodes"]:
            cells = node["name"], node["runtime"], ", ".join(node["accelerators"]) or "none"
            yield f"| {' | '.join(map(_plain, cells))} |"


def _row(rule: ReportedRule, registry: RuleCatalogue) -> str:
    name = _plain(rule["id"])
    tests = rule["tests"]
    known = registry.rules.get(rule["id"])
    link = name
    if known:
        link = f'<a id="{name}"></a>[{name}](../../rules/{known.page}.md#{name})'
    passed = sum(test["outcome"] == "passed" for test in tests)
    reasons = dict.fromkeys(_plain(test["reason"]) for test in tests if test.get("reason"))
    return f"| {link} | {rule['verdict']} | {passed} of {len(tests)} | {'; '.join(reasons)} |"


def _plain(text: str) -> str:
    """Return text from a report as one line, escaped so that Markdown shows it literally."""
    return re.sub(r"([\\|`*\[\]])", r"\\\1", html.escape(" ".join(text.split()), quote=False))
