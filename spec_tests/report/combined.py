"""What one report says, and what several reports of one implementation say together.

No target can try every rule, so the pages show an implementation's targets together. That changes
no report's own verdicts, and a pass on one target never hides a failure on another.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from spec_tests.levels import LEVELS, level_of
from spec_tests.registry import Rule
from spec_tests.report.summary import NOT_TRIED, LevelResult, counted, stated_levels, suite_name
from spec_tests.report.verdicts import RuleResult, SuiteRun, Verdict

_FAILURES: Final = (Verdict.FAILED, Verdict.EXPECTED_FAILURE, Verdict.SUITE_ERROR)
# Where targets differ, the result that comes first in these lists counts.
_LEVEL_PRECEDENCE: Final = ("not met", "met", "incomplete", "not claimed")
_VERDICT_PRECEDENCE: Final = (
    *_FAILURES,
    Verdict.PASSED,
    Verdict.PASSED_IN_PART,
    Verdict.UNSUPPORTED,
    Verdict.UNTESTED,
)


@dataclass(frozen=True)
class Report:
    """A report.json with what the pages derive from it."""

    document: Mapping[str, Any]
    run: SuiteRun
    stem: str = ""
    """Its name among the stored reports, or "" if it is not stored."""

    @cached_property
    def levels(self) -> Mapping[str, LevelResult]:
        """Return the result of every level."""
        return stated_levels(self.document)

    @cached_property
    def verdicts(self) -> Mapping[str, Verdict]:
        """Return the verdict of every rule, by its identifier."""
        return {result.rule.id: result.verdict for result in self.run.rules}

    @property
    def name(self) -> str:
        """Return the name and the version of the implementation."""
        target = self.document["target"]
        return f"{target['name']} {target['version']}"

    @property
    def kind(self) -> str:
        """Return the kind of target, such as `processes` or `cluster`."""
        return str(self.document["target"]["kind"])

    @property
    def clock(self) -> str:
        """Return a sentence on how the run shortened long waits, or "" if it used real time."""
        target = self.document["target"]
        if "clock" in target:
            return "The suite skipped the time in which the Go programs were idle."
        if "clock" in target["features"]:
            return "The programs followed the suite's simulated clock."
        return ""

    @property
    def suite(self) -> str:
        """Return the version and the commit of the suite that made the report."""
        return suite_name(self.document)

    @property
    def headline(self) -> str:
        """Return how many of the claimed levels are met, and what became of the others."""
        return Combined([self]).headline

    @property
    def tone(self) -> str:
        """Return `met`, `incomplete` or `not met`, which chooses the headline's colour."""
        return Combined([self]).tone

    def leaves_out(self, rule: Rule, result: RuleResult | None) -> bool:
        """Return whether a rule was not tried and belongs to a level that is not claimed."""
        tried = result is not None and result.verdict not in NOT_TRIED
        return not tried and self.levels[level_of(rule.id)].word == "not claimed"

    def of_level(self, level: str) -> list[RuleResult]:
        """Return the results of a level's rules."""
        return [result for result in self.run.rules if level_of(result.rule.id) == level]


@dataclass(frozen=True)
class Combined:
    """The results of one version of an implementation, over all targets that have a report."""

    reports: Sequence[Report]

    @property
    def name(self) -> str:
        """Return the name and the version of the implementation."""
        return self.reports[0].name

    @property
    def has_several(self) -> bool:
        """Return whether there is more than one report."""
        return len(self.reports) > 1

    @cached_property
    def levels(self) -> Mapping[str, str]:
        """Return each level's best result on any target, or `not met` if a target has that."""
        levels = {}
        for name in LEVELS:
            words = [report.levels[name].word for report in self.reports]
            levels[name] = min(words, key=_LEVEL_PRECEDENCE.index)
        return levels

    @cached_property
    def verdicts(self) -> Mapping[str, Verdict]:
        """Return each rule's best verdict on any target, or its failure if it has one."""
        verdicts: dict[str, Verdict] = {}
        for report in self.reports:
            for rule, verdict in report.verdicts.items():
                so_far = verdicts.get(rule, verdict)
                verdicts[rule] = min(so_far, verdict, key=_VERDICT_PRECEDENCE.index)
        return verdicts

    @property
    def ok(self) -> bool:
        """Return whether the run succeeded on every target."""
        return all(report.run.ok for report in self.reports)

    @property
    def has_failures(self) -> bool:
        """Return whether a rule failed on any target, even as expected, or the suite broke."""
        return any(verdict in _FAILURES for verdict in self.verdicts.values())

    @property
    def headline(self) -> str:
        """Return how many of the claimed levels are met, and what became of the others."""
        if all(verdict in NOT_TRIED for verdict in self.verdicts.values()):
            return "No rule was tried"
        words = Counter(self.levels.values())
        claimed = words.total() - words["not claimed"]
        noun = "level" if claimed == 1 else "levels"
        if words["not claimed"]:
            noun = f"claimed {noun}"
        headline = f"{words['met']} of {claimed} {noun} met"
        # A level that has failed on one target is not met, even if another target meets it.
        if self.has_several and not words["not met"]:
            headline += " on at least one target"
        for word in ("not met", "incomplete", "not claimed"):
            if words[word]:
                headline += f", {words[word]} {word}"
        # A failed addition, an error of the suite or a breached list makes no level "not met".
        if self.ok or words["not met"]:
            return headline
        if self.has_several:
            return f"{headline}, but a run failed"
        return f"{headline}, but the run failed"

    @property
    def tone(self) -> str:
        """Return `met`, `incomplete` or `not met`, which chooses the headline's colour.

        It is the worst result of any claimed level, and `not met` if a run failed.
        """
        words = set(self.levels.values()) - {"not claimed"}
        if "not met" in words or not self.ok:
            return "not met"
        if words == {"met"}:
            return "met"
        return "incomplete"

    @property
    def summary(self) -> str:
        """Return a text that counts the verdicts, and the rules that only some targets passed."""
        sentences = []
        if not self.has_failures:
            sentences.append("No rule failed.")
        sentences.append(f"Over all targets: {counted(self.verdicts.values())}.")
        for report in self.reports:
            gaps = [rule for rule, found in report.verdicts.items() if found is not Verdict.PASSED]
            filled = [rule for rule in gaps if self.verdicts[rule] is Verdict.PASSED]
            if filled:
                sentences.append(
                    f"Of the rules without a full pass on the target “{report.kind}”, "
                    f"{len(filled)} of {len(gaps)} passed on another."
                )
        return " ".join(sentences)


def combine(reports: Iterable[Report]) -> list[Combined]:
    """Group the reports that tested the same version of an implementation against the same rules.

    A report says nothing about another version, so it must not fill the gaps of one.
    """
    groups: dict[tuple[str, str], list[Report]] = {}
    for report in reports:
        subject = (report.name, report.document["suite"]["specification"])
        groups.setdefault(subject, []).append(report)
    return [Combined(group) for group in groups.values()]
