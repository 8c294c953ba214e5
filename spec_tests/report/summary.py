"""A run in a few lines: which levels are met, and why rules were not tried."""

import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from spec_tests.assertions import observation
from spec_tests.levels import LEVELS, level_of, not_claimed
from spec_tests.targets import WITHOUT_A_STEP, EmulatorOnly, Inapplicable

NOT_TRIED: Final = {"unsupported", "untested"}
RESULTS: Final = ("met", "incomplete", "not met", "not claimed")
GAPS: Final = {"unsupported", "not-run", "passed-in-part"}
"""The outcomes of a test that was left out or cut short."""
OMISSIONS: Final = {
    "this-run": "Tests that this run left out",
    "emulator-only": "Tests or steps that no real cluster can run",
    "not-applicable": "Tests that do not apply",
}
"""The heading for each kind of omitted test, by the kind's name in report.json."""
_COLUMNS: Final = 100
_WORDS: Final = {
    "passed": "passed",
    "passed-in-part": "passed in part",
    "failed": "failed",
    "expected-failure": "failed as expected",
    "suite-error": "with an error of the suite",
    "unsupported": "not tried",
    "untested": "not tried",
}

ReportedRule = Mapping[str, Any]
"""An entry of `rules` in report.json."""


@dataclass(frozen=True, slots=True)
class LevelResult:
    """A level's result, one of `RESULTS`, and how many of its rules have each verdict."""

    word: str
    counts: str

    @property
    def met(self) -> bool:
        """Return whether every test that applies has passed."""
        return self.word == "met"


def by_level(rules: Sequence[ReportedRule]) -> Mapping[str, LevelResult]:
    """Return the result of every level."""
    results = {}
    for name in LEVELS:
        found = [rule for rule in rules if level_of(rule["id"]) == name]
        results[name] = LevelResult(_result(name, found), counted(r["verdict"] for r in found))
    return results


def stated_levels(document: Mapping[str, Any]) -> Mapping[str, LevelResult]:
    """Return each level's result as a report.json records it, unless the level is newer."""
    stated = document["levels"]
    return {
        name: replace(level, word=stated.get(name, level.word))
        for name, level in by_level(document["rules"]).items()
    }


def suite_name(document: Mapping[str, Any]) -> str:
    """Return the version and the commit of the suite that wrote a report.json."""
    suite = document["suite"]
    return f"suite {suite['version']} at commit {suite.get('commit') or 'unknown'}"


def _result(level: str, rules: Sequence[ReportedRule]) -> str:
    verdicts = {rule["verdict"] for rule in rules}
    outcomes = {test["outcome"] for rule in rules for test in filter(is_obstacle, rule["tests"])}
    if outcomes & {"failed", "expected-failure"}:
        return "not met"
    if any(not_claimed(level) in _gaps(rule) for rule in rules):
        return "not claimed"
    any_tried = bool(verdicts - NOT_TRIED)
    if any_tried and all(map(_is_kept, rules)):
        return "met"
    return "incomplete"


def unmet(levels: Mapping[str, str]) -> list[str]:
    """Return the claimed levels of a report that are not met."""
    return [name for name, word in levels.items() if word not in {"met", "not claimed"}]


def counted(verdicts: Iterable[str]) -> str:
    """Return the counts of verdicts as a text, such as `37 passed, 2 passed in part`."""
    counts = Counter(_WORDS[verdict] for verdict in verdicts)
    in_order = dict.fromkeys(_WORDS.values())
    return ", ".join(f"{counts[word]} {word}" for word in in_order if counts[word])


def _is_kept(rule: ReportedRule) -> bool:
    """Return whether every test of a rule that applies has passed."""
    return bool(rule["tests"]) and not any(map(is_obstacle, rule["tests"]))


def is_obstacle(test: Mapping[str, Any]) -> bool:
    """Return whether a test's outcome keeps its level from being met."""
    excused = Inapplicable.PREFIX, WITHOUT_A_STEP
    optional = test.get("addition") or test.get("reason", "").startswith(excused)
    return test["outcome"] != "passed" and not optional


def obstacles(rules: Sequence[ReportedRule], levels: Sequence[str]) -> Iterator[str]:
    """Yield a line for each test that keeps one of the given levels from being met."""
    for rule in rules:
        if level_of(rule["id"]) not in levels:
            continue
        for test in filter(is_obstacle, rule["tests"]):
            yield f"    {rule['id']} {test['outcome']}: {test.get('reason', '')}"


def _gaps(rule: ReportedRule) -> list[str]:
    """Return why tests of a rule were left out or cut short."""
    if rule["verdict"] == "passed":
        return []
    if not rule["tests"]:
        return ["no test of it ran"]
    return [test["reason"] for test in rule["tests"] if test["outcome"] in GAPS]


def by_reason(rules: Sequence[ReportedRule]) -> list[tuple[str, list[str]]]:
    """Return each reason for skipped or shortened tests with its rules, the commonest first."""
    found: dict[str, list[str]] = {}
    for rule in rules:
        for reason in dict.fromkeys(_gaps(rule)):
            found.setdefault(reason, []).append(rule["id"])
    return sorted(found.items(), key=lambda pair: -len(pair[1]))


def omission(reason: str) -> str:
    """Return the key of `OMISSIONS` for the reason why a test was left out or cut short."""
    if reason.startswith(Inapplicable.PREFIX) or reason in map(not_claimed, LEVELS):
        return "not-applicable"
    if reason.endswith(EmulatorOnly.SUFFIX):
        return "emulator-only"
    return "this-run"


def by_omission(rules: Sequence[ReportedRule]) -> Mapping[str, list[tuple[str, list[str]]]]:
    """Return the reasons for omitted tests, each with its rules, grouped by kind of omission."""
    reasons = by_reason(rules)
    groups = {}
    for kind, heading in OMISSIONS.items():
        of_kind = [(reason, found) for reason, found in reasons if omission(reason) == kind]
        if of_kind:
            groups[heading] = of_kind
    return groups


def overview(rules: Sequence[ReportedRule], remedies: Mapping[str, str]) -> Iterator[str]:
    """Yield lines for a terminal: the levels that the run has tested, and what it left out.

    `remedies` says for each incomplete level what would complete it.
    """
    levels = by_level(rules)
    unclaimed = [name for name, level in levels.items() if level.word == "not claimed"]
    tested = {level_of(rule["id"]) for rule in rules if rule["tests"]}.difference(unclaimed)
    for name, level in levels.items():
        if name in tested:
            yield f"{name:14} {level.word:12} {level.counts}"
        if name in remedies:
            yield f"{'':14} {remedies[name]}"
    if unclaimed:
        yield f"not claimed: {', '.join(unclaimed)}"
    yield from gap_lines([rule for rule in rules if level_of(rule["id"]) in tested])


def gap_lines(rules: Sequence[ReportedRule]) -> Iterator[str]:
    """Yield lines for a terminal that say why rules were not tried in full."""
    for heading, reasons in by_omission(rules).items():
        yield f"{heading}:"
        for reason, found in reasons:
            which = found[0] if len(found) == 1 else f"{len(found)} rules"
            yield f"  {which}: {reason.removeprefix(Inapplicable.PREFIX)}"


def explanation(nodeid: str, description: str, reason: str, *, indent: int) -> str:
    """Return a failure for a terminal: what the test does, what it saw, and where it is."""
    margin = " " * indent
    # Only the prose is wrapped, so that a search of the output finds a whole message.
    lines = textwrap.wrap(
        description, _COLUMNS, initial_indent=f"{margin}test: ", subsequent_indent=f"{margin}      "
    )
    seen, *details = observation(reason, description).split("\n")
    lines.append(f"{margin}seen: {seen}")
    lines += [f"{margin}      {line}" for line in details]
    lines.append(f"{margin}in:   {nodeid}")
    return "\n".join(lines)
