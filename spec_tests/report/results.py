"""Collects the test results, prints the verdicts and writes the report.

`spec_tests.plugin` registers this in pytest's main process. When a manifest's programs are tested,
each rule is printed as soon as its last test has ended, or one of its tests has failed.

A complete run writes its report to `build/spec-report/<target>/`, and a partial or stopped run to
`<target>-part`. The run fails if a rule failed, if the suite broke, if a pending rule has a passing
test, or if a rule that was expected to fail passes. A run that tried no rule and a run that was
stopped each have their own exit status.
"""

import signal
from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from spec_tests.levels import level_of, not_claimed
from spec_tests.report.origin import commit, local_folders, tests_fingerprint, without_folders
from spec_tests.report.remedies import remedies
from spec_tests.report.run_info import RunInfo
from spec_tests.report.summary import NOT_TRIED, counted, explanation, gap_lines, overview
from spec_tests.report.verdicts import (
    BAD,
    NOT_STARTED,
    RuleResult,
    SuiteRun,
    TestOutcome,
    TestResult,
    Verdict,
    excused,
    judge,
    naming_breaches,
    severity,
    verdict,
)
from spec_tests.report.writer import reported_rules, target_json, write
from spec_tests.stash import MANIFEST, REGISTRY, RIGHTS, RUN_INFO, WORKER_RIGHTS
from spec_tests.strict_lists import expected_failures, reasons
from spec_tests.targets.go_clock.applicability import obstacle
from spec_tests.targets.preflight import run_trial

NOTHING_TRIED: Final = pytest.ExitCode.NO_TESTS_COLLECTED
STOPPED: Final = 130
"""The exit status of a stopped run, which is what a shell reports after Ctrl-C."""
_COLOURS: Final = {Verdict.PASSED: "green", Verdict.FAILED: "red", Verdict.SUITE_ERROR: "red"}

_CHECKED_AFTERWARDS: Final = {
    "leaks": "secrets in what was written",
    "violations": "stored versions that break a rule",
}
"""The user properties in which a teardown lists leaks and broken invariants, with their titles."""


class Results:
    """The pytest plugin that collects the results of all tests and reports the rules' verdicts."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._reports: dict[str, list[pytest.TestReport]] = {}
        self._by_rule: dict[str, list[TestResult]] = {}
        self._planned: dict[str, int] = {}
        self._reported: dict[str, Verdict] = {}
        self._not_run: dict[str, str] = {}
        self._written: Path | None = None
        self._run: SuiteRun | None = None
        self._live = config.getoption("--target") != "in-process"
        self._stopped = False
        self._on_sigterm: Any = signal.SIG_DFL

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self) -> None:
        """Let SIGTERM end a run as Ctrl-C does, with its report, and try the programs once."""
        self._on_sigterm = signal.signal(signal.SIGTERM, signal.default_int_handler)
        option = self._config.option
        if self._live:  # the report names what was loaded, whatever the checkout holds by then
            commit()
            tests_fingerprint()
        if option.target != "processes" or option.collectonly:
            return
        clock_obstacle = obstacle(self._config.stash[MANIFEST])
        if clock_obstacle:
            self._warn(clock_obstacle)
        if not option.no_trial:
            file: Path = self._config.getoption("--manifest")
            try:
                message = run_trial(file, self._warn)
            except KeyboardInterrupt:
                pytest.exit("stopped before the first test", STOPPED)
            if message:
                raise pytest.UsageError(f"{file}: no test can begin: {message}")

    def _warn(self, line: str) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if terminal:
            terminal.line(line, yellow=True)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        """End a stopped run of the suite with its verdicts, and without pytest's traceback."""
        try:
            return (yield)
        except KeyboardInterrupt as error:
            # pytest derives its own reasons to stop, such as --maxfail, from KeyboardInterrupt.
            if type(error) is not KeyboardInterrupt or not (self._live or self._reports):
                raise
            self._stopped = True
            return True

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        """Note a signal that came while the tests were collected."""
        self._stopped = self._live and excinfo.type is KeyboardInterrupt

    def pytest_unconfigure(self) -> None:
        """Restore the SIGTERM handler."""
        signal.signal(signal.SIGTERM, self._on_sigterm)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a test phase and print the rules that it decides."""
        properties: dict[str, Any] = dict(report.user_properties)
        if "not-run" in properties:
            self._not_run[report.nodeid] = str(properties["not-run"])
        if "rule" not in properties:
            return
        if "run-info" in properties:
            self._config.stash[RUN_INFO] = RunInfo.from_wire(properties["run-info"])
        self._planned |= properties.get("tests-of-rules", {})
        self._reports.setdefault(report.nodeid, []).append(report)
        if report.when == "teardown":
            for result in self._results(self._reports[report.nodeid]):
                for rule in result.rules:
                    self._by_rule.setdefault(rule, []).append(result)
                    if self._live:
                        self._print_verdict(rule)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(
        self, report: pytest.CollectReport | pytest.TestReport
    ) -> tuple[str, str, str] | None:
        """Suppress pytest's progress characters in a run that prints each rule's verdict."""
        if not self._live or not isinstance(report, pytest.TestReport):
            return None
        if report.when == "call" or report.outcome != "passed":
            return (report.outcome, "", "")
        return ("", "", "")

    def _print_verdict(self, rule: str) -> None:
        """Print a rule when it is decided, and again if a later test fails it.

        Unsupported rules appear only in the summary.
        """
        found = self._by_rule[rule]
        decided = verdict(rule, found)
        if self._reported.get(rule) is decided:
            return
        is_early = len(found) < self._planned.get(rule, 1)
        if decided not in BAD and is_early:
            return
        self._reported[rule] = decided
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if terminal is None or decided is Verdict.UNSUPPORTED:
            return
        colour = {_COLOURS.get(decided, "yellow"): True}
        result = RuleResult(self._config.stash[REGISTRY].cite(rule), decided, tuple(found))
        terminal.ensure_newline()
        terminal.write(f"{decided:14}", **colour)
        terminal.line(f" {rule}  {result.rule.text}")
        if decided in BAD:
            test = result.failures[0]
            terminal.line(explanation(test.nodeid, test.proves, test.of(rule)[1], indent=15))
        elif decided is Verdict.UNTESTED:
            terminal.line(f"{'':15}{found[0].of(rule)[1]}")

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        """Merge the permissions that a pytest-xdist worker recorded."""
        output = getattr(node, "workeroutput", {})
        if WORKER_RIGHTS in output:
            self._config.stash[RIGHTS].merge(output[WORKER_RIGHTS])

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Compute the verdicts and write the report, even if the run was interrupted."""
        if self._stopped:
            session.exitstatus = STOPPED
        if not self._reports:
            return
        config = self._config
        registry = config.stash[REGISTRY]
        tests = self._publishable_results()
        others = [*self._never_started(tests), *self._unclaimed(tests)]
        expected = expected_failures(config)
        run = judge(registry, [*tests, *others], expected.reasons)
        interrupted = self._stopped or session.exitstatus == pytest.ExitCode.INTERRUPTED
        run = replace(run, complete=run.complete and not interrupted and not others)
        run = replace(run, breaches=(*run.breaches, *naming_breaches(run, expected)))
        if run.complete and config.getoption("--idle-rights"):
            found = config.stash[RIGHTS].breaches(reasons(config, "--idle-rights"))
            run = replace(run, breaches=(*run.breaches, *found))
        self._run = run
        info = config.stash.get(RUN_INFO, None)
        chosen: Path | None = config.getoption("--spec-report")
        if info is not None and (run.complete or chosen or self._live or interrupted):
            place = info.kind if run.complete else f"{info.kind}-part"
            self._written = chosen or config.rootpath / "build" / "spec-report" / place
            write(self._written, info, registry, run)
        if not run.ok and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
        if _tried_nothing(run) and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = NOTHING_TRIED

    def _results(self, reports: list[pytest.TestReport]) -> list[TestResult]:
        expected = expected_failures(self._config)
        return [excused(test, expected) for test in results_of(reports)]

    def _publishable_results(self) -> list[TestResult]:
        """Return the results of all tests, with placeholders for this machine's folders."""
        manifest = self._config.stash.get(MANIFEST, None)
        implementation = [manifest.folder] if manifest else []
        folders = local_folders(implementation)
        tests = []
        for reports in self._reports.values():
            tests += [_publishable(test, folders) for test in self._results(reports)]
        return tests

    def _never_started(self, tests: list[TestResult]) -> Iterator[TestResult]:
        """Yield a `not-run` placeholder for each rule of which only some tests ran."""
        for rule, count in Counter(rule for test in tests for rule in test.rules).items():
            if count < self._planned.get(rule, 0):
                why = "the run was interrupted, or left them out"
                yield TestResult(rule + NOT_STARTED, (rule,), TestOutcome.NOT_RUN, 0, why)

    def _unclaimed(self, tests: list[TestResult]) -> Iterator[TestResult]:
        """Yield an `unsupported` placeholder for each unclaimed rule of which no test ran."""
        manifest = self._config.stash.get(MANIFEST, None)
        judged = {rule for test in tests for rule in test.rules}
        for rule in self._config.stash[REGISTRY].rules:
            if manifest and rule not in judged and level_of(rule) not in manifest.levels:
                why = not_claimed(level_of(rule))
                yield TestResult(rule + NOT_STARTED, (rule,), TestOutcome.UNSUPPORTED, 0, why)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the skipped tests, the verdict counts and the report's path."""
        if self._not_run:
            terminalreporter.section("not run", sep="=", yellow=True)
            for nodeid, reason in sorted(self._not_run.items()):
                terminalreporter.line(f"NOT RUN {nodeid}: {reason}", yellow=True)
        run = self._run
        if run is None:
            return
        terminalreporter.section("specification", sep="=")
        if self._stopped:
            terminalreporter.line("the run was stopped; these are the verdicts so far", yellow=True)
        elif _tried_nothing(run):
            terminalreporter.line("no rule could be tried", red=True)
        terminalreporter.line("\n".join(self._verdict_lines(run)))
        for breach in run.breaches:
            terminalreporter.line(f"BREACH {breach}", red=True)
        if run.complete and not self._config.getoption("--idle-rights"):
            for right in self._config.stash[RIGHTS].idle():
                terminalreporter.line(f"granted and never used: {right}", yellow=True)
        if self._written is not None:
            part = "" if run.complete else " (of a part of the suite)"
            terminalreporter.line(f"report: {self._written / 'index.html'}{part}")
        elif not run.complete:
            terminalreporter.line(
                "report: not written, a part of the suite ran (--spec-report DIR writes one)"
            )

    def _verdict_lines(self, run: SuiteRun) -> Iterator[str]:
        """Yield the summary's lines about levels, omitted tests and the counts of verdicts."""
        rules = reported_rules(run)
        if self._config.getoption("--rule"):  # a few rules say nothing about a level
            selected = [rule for rule in rules if rule["id"] in self._by_rule]
            yield from gap_lines(selected)
            yield counted(rule["verdict"] for rule in selected)
            return
        if self._live:
            info = self._config.stash.get(RUN_INFO, None)
            yield from overview(rules, remedies(rules, target_json(info)) if info else {})
        yield counted(result.verdict for result in run.rules)


def _tried_nothing(run: SuiteRun) -> bool:
    return all(result.verdict in NOT_TRIED for result in run.rules)


def _publishable(test: TestResult, folders: Mapping[str, str]) -> TestResult:
    """Return a result that names no folder of this machine."""
    clean = partial(without_folders, folders=folders)
    return replace(
        test,
        reason=clean(test.reason),
        evidence=tuple((title, clean(text)) for title, text in test.evidence),
        by_rule={rule: (outcome, clean(why)) for rule, (outcome, why) in test.by_rule.items()},
    )


def results_of(reports: list[pytest.TestReport]) -> list[TestResult]:
    """Return the result of a test, which is that of its worst phase.

    If the teardown found a leaked secret or a broken invariant, a failed result for each follows.
    """
    phases = [_phase(report) for report in reports]
    found = [phase for phase in phases if phase[0] is not TestOutcome.PASSED]
    if not found and not any(report.when == "call" for report in reports):
        found = [(TestOutcome.NOT_RUN, "the run was interrupted")]
    outcome, reason = min(found, key=lambda phase: severity(phase[0]), default=phases[0])
    properties: dict[str, Any] = {}
    for report in reports:
        properties |= dict(report.user_properties)
    failed = [report for report in reports if report.failed]
    by_rule = properties.get("by-rule", {})
    if reports[-1].when == "teardown" and not reports[-1].passed:
        # The teardown searches for leaks, so no rule passes without it. What has failed stays so.
        by_rule = {
            rule: min(own, phases[-1], key=lambda phase: severity(TestOutcome(phase[0])))
            for rule, own in by_rule.items()
        }
    test = TestResult(
        nodeid=reports[0].nodeid,
        rules=tuple(str(value) for key, value in reports[0].user_properties if key == "rule"),
        outcome=outcome,
        seconds=sum(report.duration for report in reports),
        reason=reason,
        evidence=tuple(section for report in failed for section in _evidence(report)),
        by_rule=by_rule,
        proves=str(properties.get("proves", "")),
        addition=bool(properties.get("addition")),
    )
    if properties.get("shortened"):
        test = _in_part(test, properties["shortened"])
    results = [test]
    for key, title in _CHECKED_AFTERWARDS.items():
        if properties.get(key):
            results.append(_failure_afterwards(test, title, properties[key]))
    return results


def _failure_afterwards(
    test: TestResult, title: str, findings: Mapping[str, list[str]]
) -> TestResult:
    """Return a result that fails the rules against which a test's teardown found something."""
    by_rule = {rule: (TestOutcome.FAILED.value, where[0]) for rule, where in findings.items()}
    written = "\n".join(dict.fromkeys(line for where in findings.values() for line in where))
    failed = replace(test, rules=tuple(findings), outcome=TestOutcome.FAILED, reason=written)
    return replace(failed, evidence=((title, written),), by_rule=by_rule, addition=False)


def _in_part(test: TestResult, why: str) -> TestResult:
    """Return a copy of a result in which each rule that passed has only passed in part."""
    passed = [rule for rule in test.rules if test.of(rule)[0] is TestOutcome.PASSED]
    partly = dict.fromkeys(passed, (TestOutcome.PASSED_IN_PART.value, why))
    return replace(test, by_rule={**test.by_rule, **partly})


def _phase(report: pytest.TestReport) -> tuple[TestOutcome, str]:
    properties = dict(report.user_properties)
    if report.failed or (hasattr(report, "wasxfail") and report.skipped):
        kind = TestOutcome(str(properties.get("kind", TestOutcome.SUITE_ERROR)))
        return kind, str(properties.get("seen", ""))
    if report.skipped:
        if "unsupported" in properties:
            return TestOutcome.UNSUPPORTED, str(properties["unsupported"])
        return TestOutcome.NOT_RUN, str(properties.get("not-run", report.longreprtext))
    return TestOutcome.PASSED, ""


def _evidence(report: pytest.TestReport) -> list[tuple[str, str]]:
    """Return the sections of a failed report, without the rules' sentences."""
    sections = [each for each in report.sections if not each[0].startswith("rule ")]
    found = [("where the test stopped", report.longreprtext), *sections]
    return [(title, "\n".join(_without_long_lines(text))) for title, text in found]


def _without_long_lines(text: str, most: int = 400) -> Iterator[str]:
    """Yield the lines of a text, truncating long ones."""
    for line in text.splitlines():
        if len(line) <= most:
            yield line
        else:
            yield f"{line[:most]}… ({len(line)} characters)"
