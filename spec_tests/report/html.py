"""The HTML pages: the report of one run, and the comparison of several reports.

Each page is one file that loads nothing and runs no script, so that it also works as a mail
attachment and in the artifact viewer of a build server. The filters are radio buttons that the
style sheet evaluates. Jinja escapes all text that comes from a report.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

from jinja2 import Environment, PackageLoader, StrictUndefined

from spec_tests.assertions import observation
from spec_tests.levels import LEVELS, level_of
from spec_tests.registry import Rule, RuleCatalogue
from spec_tests.report import links
from spec_tests.report.combined import Combined, Report, combine
from spec_tests.report.remedies import remedies
from spec_tests.report.summary import by_omission
from spec_tests.report.verdicts import BAD, RuleResult

_MARKS: Final = {
    "passed": "Every test of the rule passed, except those of additions that are not declared.",
    "passed-in-part": "No test failed, but one was left out, was cut short, or lacked a step.",
    "failed": "The observed behaviour violates the rule.",
    "expected-failure": "The rule failed, in tests that the run's list of expected failures names.",
    "suite-error": "No test failed, but the suite broke in one.",
    "not-tried": "No test gave a result: the verdict is unsupported or untested.",
}
"""The legend. A mark is a verdict, except that `unsupported` and `untested` share one mark."""
_DIFFERENT: Final = "reports-differ"


@dataclass(frozen=True, slots=True)
class _Row:
    """A rule with its result in each report, or None where a report does not have the rule."""

    rule: Rule
    results: Sequence[RuleResult | None]
    tags: list[str]
    """The choices of the verdict filter that show this row."""


def as_html(
    report: Report, rule_pages: str, comparison: str = "", combined: Combined | None = None
) -> str:
    """Return the page of one report.

    Args:
        report: what to show.
        rule_pages: the relative URL of docs/rules, or "" to link to no page of the manual.
        comparison: the relative URL of a comparison that includes this report, if there is one.
        combined: the stored reports of the same implementation, with which the page opens.
    """
    rows = [_Row(result.rule, [result], [_mark(result.verdict)]) for result in report.run.rules]
    combined = combined or Combined([report])
    marks: set[str] = set()
    for shown in combined.reports:
        marks.update(map(_mark, shown.verdicts.values()))
    return _render(
        "index.html.j2",
        rows,
        report=report,
        combined=combined,
        marks=marks,
        rule_pages=rule_pages,
        comparison=comparison,
        failed=[result for result in report.run.rules if result.verdict in BAD],
        remedies=remedies(report.document["rules"], report.document["target"]),
        omissions=by_omission(report.document["rules"]),
    )


def side_by_side(reports: Sequence[Report], registry: RuleCatalogue, rule_pages: str) -> str:
    """Return a page with one column for each report and one row for each of today's rules.

    Args:
        reports: the stored reports, whose pages are in the folder `reports` beside this page.
        registry: today's rules.
        rule_pages: the relative URL of docs/rules.
    """
    columns = [{each.rule.id: each for each in report.run.rules} for report in reports]
    rows = []
    for rule in registry:
        results = [column.get(rule.id) for column in columns]
        claimed = [
            result
            for result, report in zip(results, reports, strict=True)
            if not report.leaves_out(rule, result)
        ]
        tags = sorted({_mark(result.verdict) for result in claimed if result})
        if len(tags) > 1 or None in claimed:
            tags.append(_DIFFERENT)
        rows.append(_Row(rule, results, tags))
    return _render(
        "comparison.html.j2",
        rows,
        reports=reports,
        implementations=combine(reports),
        rule_pages=rule_pages,
    )


def _mark(verdict: str) -> str:
    """Return the key in the page's legend for a rule's verdict or a test's outcome."""
    if verdict in _MARKS:
        return str(verdict)
    return "not-tried"


def _render(template: str, rows: Sequence[_Row], **values: object) -> str:
    """Fill a template, adding the rows grouped by level and the choices of the verdict filter."""
    groups: dict[str, list[_Row]] = {level: [] for level in LEVELS}
    for row in rows:
        groups.setdefault(level_of(row.rule.id) or "other", []).append(row)
    tags = Counter(tag for row in rows for tag in row.tags)
    page = _environment().get_template(template)
    return page.render(
        groups={level: found for level, found in groups.items() if found},
        choices={tag: tags[tag] for tag in (_DIFFERENT, *_MARKS) if tags[tag]},
        total=len(rows),
        **values,
    )


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("spec_tests.report", ""),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {"mark": _mark, "observation": observation}
    environment.globals |= {"LEVELS": LEVELS, "MARKS": _MARKS, "BAD": BAD, "links": links}
    return environment
