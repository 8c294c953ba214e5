"""Computes each rule's verdict: the worst outcome of its tests, in the order of `Verdict`."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final

from spec_tests.registry import Rule, RuleCatalogue
from spec_tests.strict_lists import ExpectedFailures, is_named, name_of


class Verdict(StrEnum):
    """The result for one rule, worst first.

    A failure is proven by one test, so it comes before whatever kept another from judging.
    """

    FAILED = "failed"
    EXPECTED_FAILURE = "expected-failure"
    SUITE_ERROR = "suite-error"
    PASSED_IN_PART = "passed-in-part"
    PASSED = "passed"
    UNSUPPORTED = "unsupported"
    UNTESTED = "untested"


class TestOutcome(StrEnum):
    """The result of one test, worst first."""

    FAILED = "failed"
    EXPECTED_FAILURE = "expected-failure"
    SUITE_ERROR = "suite-error"
    PASSED_IN_PART = "passed-in-part"
    PASSED = "passed"
    UNSUPPORTED = "unsupported"
    NOT_RUN = "not-run"


NOT_STARTED: Final = "::its other tests"
"""Ends the node ID of a placeholder result, which stands for a rule's tests that never started."""
WITHOUT_ADDITIONS: Final = "the feature additions is not declared"
"""A test that is left out with a reason that ends like this does not lower its rule's verdict."""
OTHER_PART: Final = "it belongs to another --part of the run"


ByRule = Mapping[str, tuple[str, str]]
"""A test's outcome and reason for each rule identifier."""
FAILURES: Final = (TestOutcome.FAILED, TestOutcome.EXPECTED_FAILURE, TestOutcome.SUITE_ERROR)
"""The outcomes of a test that raised an error, worst first."""
_NOT_TRIED: Final = {TestOutcome.UNSUPPORTED, TestOutcome.NOT_RUN}


def severity(outcome: TestOutcome) -> int:
    """Return a sort key that puts the worst outcome first."""
    return list(TestOutcome).index(outcome)


@dataclass(frozen=True, slots=True)
class TestResult:
    """One test with its rules and outcome.

    `reason` says what was missing for `not-run` and `unsupported`, and what was seen for `failed`.
    `evidence` is the failure's text and what the world looked like then, under headings. `by_rule`
    is there for a test that judges its rules one by one, `proves` is the test's docstring.
    """

    __test__ = False

    nodeid: str
    rules: tuple[str, ...]
    outcome: TestOutcome
    seconds: float
    reason: str = ""
    evidence: tuple[tuple[str, str], ...] = ()
    by_rule: ByRule = field(default_factory=dict)
    proves: str = ""
    addition: bool = False
    """Whether it tests what we add to the contract, and so counts for no level."""

    def of(self, rule: str) -> tuple[TestOutcome, str]:
        """Return the outcome and reason for one rule."""
        if rule not in self.by_rule:
            return self.outcome, self.reason
        outcome, reason = self.by_rule[rule]
        return TestOutcome(outcome), reason


@dataclass(frozen=True, slots=True)
class RuleResult:
    """One rule, its verdict and the tests behind it."""

    rule: Rule
    verdict: Verdict
    tests: tuple[TestResult, ...]

    @property
    def passed(self) -> int:
        """Return how many of the rule's tests passed in full."""
        return sum(test.of(self.rule.id)[0] is TestOutcome.PASSED for test in self.tests)

    @property
    def failures(self) -> list[TestResult]:
        """Return the tests that failed the rule or broke, the worst first."""
        return [
            test
            for outcome in FAILURES
            for test in self.tests
            if test.of(self.rule.id)[0] is outcome
        ]

    @property
    def reason(self) -> str:
        """Return why the rule did not pass in full, or "" if no test gives a reason."""
        partly = {*_NOT_TRIED, TestOutcome.PASSED_IN_PART}
        worst = {Verdict.PASSED_IN_PART: partly, Verdict.UNTESTED: _NOT_TRIED}
        wanted = worst.get(self.verdict, {self.verdict.value})
        for test in self.tests:
            outcome, reason = test.of(self.rule.id)
            if outcome in wanted and reason:
                return reason
        return ""


@dataclass(frozen=True, slots=True)
class SuiteRun:
    """The verdicts of all rules in one run of the suite.

    `breaches` has a message for each wrong entry of a list such as that of the expected failures.
    """

    rules: tuple[RuleResult, ...]
    breaches: tuple[str, ...]
    complete: bool
    expected_failures: Mapping[str, str] = field(default_factory=dict)

    def count(self, verdict: Verdict) -> int:
        """Return how many rules have this verdict."""
        return sum(result.verdict is verdict for result in self.rules)

    @property
    def ok(self) -> bool:
        """Return whether no rule failed, the suite had no error, and `breaches` is empty."""
        return not self.breaches and not any(result.verdict in BAD for result in self.rules)


BAD: Final = {Verdict.FAILED, Verdict.SUITE_ERROR}
"""The verdicts that fail a run."""


def judge(
    registry: RuleCatalogue, tests: Iterable[TestResult], expected_failures: Mapping[str, str]
) -> SuiteRun:
    """Give every rule its verdict.

    Args:
        registry: the catalogue, with the pending list.
        tests: the result of every test of the run.
        expected_failures: the rules that are known to fail, each with the reason.
    """
    by_rule: dict[str, list[TestResult]] = {identifier: [] for identifier in registry.rules}
    for test in tests:
        for identifier in test.rules:
            by_rule[identifier].append(test)
    results = tuple(
        RuleResult(
            rule,
            verdict(rule.id, by_rule[rule.id]),
            tuple(by_rule[rule.id]),
        )
        for rule in registry
    )
    cited = {identifier for identifier, found in by_rule.items() if found}
    in_parts = any(test.reason == OTHER_PART for found in by_rule.values() for test in found)
    complete = cited >= registry.rules.keys() - registry.pending and not in_parts
    breaches = (
        *_pending_breaches(registry, by_rule),
        *expected_breaches(by_rule, expected_failures),
    )
    return SuiteRun(results, breaches, complete, expected_failures)


def verdict(identifier: str, tests: Iterable[TestResult]) -> Verdict:
    """Return the verdict of a rule's tests."""
    results = [test.of(identifier) for test in tests]
    outcomes = {outcome for outcome, reason in results if not reason.endswith(WITHOUT_ADDITIONS)}
    if not outcomes:
        # The rule has no tests but those of undeclared additions.
        outcomes = {outcome for outcome, _ in results}
    found = {outcome.value for outcome in outcomes}
    if TestOutcome.PASSED in outcomes and outcomes & _NOT_TRIED:
        found.add(Verdict.PASSED_IN_PART.value)
    for worst in Verdict:
        if worst.value in found:
            return worst
    return Verdict.UNTESTED


def _pending_breaches(
    registry: RuleCatalogue, by_rule: Mapping[str, list[TestResult]]
) -> Iterable[str]:
    for identifier in sorted(registry.pending):
        if any(test.outcome is TestOutcome.PASSED for test in by_rule[identifier]):
            yield f"{identifier} has a passing test: remove it from spec_tests/pending.txt"


def expected_breaches(
    by_rule: Mapping[str, list[TestResult]], expected_failures: Mapping[str, str]
) -> Iterable[str]:
    """Yield a message for each entry that does not belong on the list of expected failures.

    An entry excuses no error of the suite either, which the rule's verdict would not show.
    """
    for identifier in sorted(expected_failures):
        tests = by_rule.get(identifier)
        if tests is None:
            yield f"{identifier} is expected to fail and is no rule"
        elif verdict(identifier, tests) is Verdict.PASSED:
            yield f"{identifier} is expected to fail and passes: remove it from the list"
        for test in tests or ():
            outcome, reason = test.of(identifier)
            if outcome is TestOutcome.SUITE_ERROR:
                yield f"{identifier} is expected to fail, but the suite broke in a test: {reason}"


def excused(test: TestResult, expected: ExpectedFailures) -> TestResult:
    """Return a result whose failure is expected for just those rules whose entries name it."""
    by_rule = dict(test.by_rule)
    for rule in test.rules:
        outcome, reason = test.of(rule)
        if outcome is TestOutcome.FAILED and expected.names(rule, test.nodeid):
            by_rule[rule] = (TestOutcome.EXPECTED_FAILURE.value, reason)
    return replace(test, by_rule=by_rule)


def naming_breaches(run: SuiteRun, expected: ExpectedFailures) -> Iterable[str]:
    """Yield a message for each expected failure that names other tests than those that fail."""
    for result in run.rules:
        rule = result.rule.id
        if rule not in expected.reasons or result.verdict is Verdict.PASSED:
            continue
        outcomes = [(test.nodeid, test.of(rule)[0]) for test in result.tests]
        unnamed = [name_of(nodeid) for nodeid, outcome in outcomes if outcome is TestOutcome.FAILED]
        if unnamed:
            yield (
                f"{rule} is expected to fail, but not in these tests. If the cause is the same, "
                f'its entry needs them: {{reason = "...", tests = {json.dumps(unnamed)}}}'
            )
        is_whole = not any(nodeid.endswith(NOT_STARTED) for nodeid, _ in outcomes)
        for name in expected.tests.get(rule, ()) if is_whole else ():
            found = {outcome for nodeid, outcome in outcomes if is_named(nodeid, name)}
            if found == {TestOutcome.PASSED}:
                yield f"{rule} is expected to fail in {name}, which passes: remove that name"
            elif run.complete and not found:
                yield f"{rule} is expected to fail in {name}, which is none of its tests"
