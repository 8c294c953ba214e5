"""Says what would complete a level that is incomplete."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from spec_tests.assertions import abridged
from spec_tests.levels import LEVELS, level_of
from spec_tests.report.summary import ReportedRule, by_level, is_obstacle
from spec_tests.report.verdicts import OTHER_PART
from spec_tests.targets import EmulatorOnly
from spec_tests.targets.go_clock.applicability import REAL_TIME_RULES

_SHOWN: Final = 3
_ON_THE_EMULATOR: Final = "run it on the emulator, without --cluster"


def remedies(rules: Sequence[ReportedRule], target: Mapping[str, Any]) -> Mapping[str, str]:
    """Return a sentence for each incomplete level of which a test ran.

    `rules` and `target` are those of report.json.
    """
    sentences = {}
    for level, result in by_level(rules).items():
        own = [rule for rule in rules if level_of(rule["id"]) == level]
        if result.word != "incomplete" or not any(rule["tests"] for rule in own):
            continue
        steps = list(dict.fromkeys(_steps(level, own, target)))
        if _ON_THE_EMULATOR in steps:  # Nothing that is done on the cluster would be enough.
            steps = [_ON_THE_EMULATOR]
        if steps:
            sentences[level] = f"To complete {level}, {abridged(steps, _SHOWN)}."
    return sentences


def _steps(level: str, rules: Sequence[ReportedRule], target: Mapping[str, Any]) -> Iterator[str]:
    """Yield what to do about each test that keeps a level from being met."""
    run_all = f"run all its tests with --level {level}"
    others: dict[str, str] = {}
    for rule in rules:
        if not rule["tests"]:
            yield run_all
        for test in filter(is_obstacle, rule["tests"]):
            reason = test.get("reason", "")
            if test["outcome"] == "suite-error":
                yield "report the errors of the suite, and run it again"
            elif reason.endswith(EmulatorOnly.SUFFIX):
                yield _ON_THE_EMULATOR
            elif "--real-seconds" in reason:
                yield _more_time(level, rules, target)
            elif reason == OTHER_PART:
                yield "run the other --part, and merge the reports"
            elif reason.startswith("the run was interrupted"):
                yield run_all
            else:
                others.setdefault(reason, rule["id"])
    for reason, identifier in others.items():
        yield f"remove what stopped {identifier} ({reason})"


def _more_time(level: str, rules: Sequence[ReportedRule], target: Mapping[str, Any]) -> str:
    """Return how a level's tests get the time that they need."""
    wait = f"run it with --real-seconds {LEVELS[level].real_seconds}"
    reasons = [test.get("reason", "") for rule in rules for test in rule["tests"]]
    go_clock_is_set = "clock" in target or any('clock = "go"' in reason for reason in reasons)
    needs_real_time = level in map(level_of, REAL_TIME_RULES)
    if target["kind"] != "processes" or go_clock_is_set or needs_real_time:
        return wait
    return f'add clock = "go" to the manifest if your programs are Go binaries, or else {wait}'
