"""`python -m tests.mutants`: check that the suite catches every mutant.

Each mutant runs against the tests of each of its rules, until one fails. That test then runs again
without the mutant, and the mutant counts as caught only if it passes. Each failure is printed as
the author of an implementation would see it, so that its wording can be reviewed.
"""

import gc
import signal
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Final

import pytest

from conformance.embedded import CHART, RELEASE, WITH_AN_IMAGE
from emulator.chart import render
from gpustack_delivery.terminal import Parser, whole_number
from spec_tests.assertions import expectation
from spec_tests.report.summary import explanation
from spec_tests.report.verdicts import Verdict
from tests.mutants import MUTANTS
from tests.mutants.forking import Finding, Trial, run_trials
from tests.mutants.seams import Mutant

_SUITE: Final = Path(__file__).resolve().parents[2] / "spec_tests"
_PROBLEMS: Final = {"crashed": "CRASHED", "timed out": "TIMED OUT"}
_ADDITION: Final = ("addition", True)


def main(argv: Sequence[str] | None = None) -> int:
    """Run them; return 0 when every mutant was caught, 1 when one was not."""
    parser = Parser(prog="python -m tests.mutants", description=main.__doc__)
    parser.add_argument("names", nargs="*", metavar="MUTANT", help="default: all of them")
    for flag, default, text in (
        ("--seconds", 300, "the time limit of one mutant against one rule"),
        ("--workers", 2, "how many mutants run at once"),
    ):
        parser.add_argument(
            flag, type=whole_number(1, 86400), default=default, metavar="N", help=text
        )
    args = parser.parse_args(argv)
    unknown = sorted(set(args.names) - MUTANTS.keys())
    if unknown:
        parser.error(f"no mutant {unknown[0]!r}: there are {', '.join(MUTANTS)}")
    chosen = [MUTANTS[name] for name in args.names or MUTANTS]
    run = MutationRun(chosen, workers=args.workers, seconds=args.seconds)
    # Only this process enforces the forks' time limits, so it must end them before it ends.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Forks would share the files in which pytest captures output by default.
    options = ["--capture=sys", "-qq", "--tb=native", "-p", "no:cacheprovider"]
    status = pytest.main([str(_SUITE), *options], [run])
    if status == pytest.ExitCode.INTERRUPTED:
        _say("the run ended early, so it does not show that every mutant is caught")
        return 1
    pairs = sum(len(mutant.rules) for mutant in chosen if not mutant.legal)
    legal_pairs = sum(len(mutant.rules) for mutant in chosen if mutant.legal)
    if legal_pairs:
        _say(f"{run.allowed} of {legal_pairs} rules passed with a legal variant")
    _say(f"{run.caught} of {pairs} were caught by the rule they break")
    return int(status != pytest.ExitCode.OK or run.caught < pairs or run.allowed < legal_pairs)


class MutationRun:
    """A pytest plugin that runs the mutants in place of the tests, once those are collected."""

    def __init__(self, mutants: Sequence[Mutant], *, workers: int, seconds: float) -> None:
        self.caught = 0
        self.allowed = 0
        self._mutants = mutants
        self._run = partial(run_trials, workers=workers, seconds=seconds)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        """Run the mutants, then check that each test that caught one passes without it."""
        if session.testsfailed:
            return None  # pytest reports what it could not collect
        _prepare_for_forks()
        failed = self._with_mutants(session.items)
        _say(f"running the {len(failed)} tests that failed, without a mutant")
        tests = {test.nodeid: test for test in session.items}
        for trial, finding in self._run(Trial(rule, [tests[test]]) for rule, test in failed):
            names = failed[trial.rule, trial.tests[0].nodeid]
            if finding.verdict == Verdict.PASSED:
                self.caught += len(names)
            else:
                _say(_problem("UNPROVEN", ", ".join(names), f"{trial.rule} without it", finding))
        return True

    def _with_mutants(self, tests: Sequence[pytest.Item]) -> dict[tuple[str, str], list[str]]:
        """Run all mutants; return the names of those caught, by rule and failing test."""
        failed: dict[tuple[str, str], list[str]] = {}
        for trial, finding in self._run(self._trials(tests)):
            name = trial.mutant.name
            if trial.mutant.legal:
                self._judge_variant(trial, finding)
            elif finding.verdict == Verdict.FAILED:
                failed.setdefault((trial.rule, finding.test), []).append(name)
                _say(f"caught    {name} by {trial.rule}")
                test = next(each for each in trial.tests if each.nodeid == finding.test)
                _say(explanation(test.nodeid, expectation(test), finding.detail, indent=10))
            else:
                word = _PROBLEMS.get(finding.verdict, "SURVIVED")
                _say(_problem(word, name, trial.rule, finding))
        return failed

    def _judge_variant(self, trial: Trial, finding: Finding) -> None:
        if finding.verdict == Verdict.PASSED:
            self.allowed += 1
            _say(f"allowed   {trial.mutant.name} by {trial.rule}")
        else:
            _say(_problem("REFUSED", trial.mutant.name, trial.rule, finding))

    def _trials(self, tests: Sequence[pytest.Item]) -> Iterator[Trial]:
        for mutant in self._mutants:
            for rule in mutant.rules:
                of_rule = [test for test in tests if ("rule", rule) in test.user_properties]
                if mutant.legal:
                    of_rule = [test for test in of_rule if _ADDITION not in test.user_properties]
                yield Trial(rule, of_rule, mutant)


def _prepare_for_forks() -> None:
    """Do the slow setup once, so that the forks need not repeat it."""
    import_module("kubernetes.config.kube_config")  # the product imports it on first use
    # This caches the parsed templates.
    render(CHART, release=RELEASE, namespace="gpustack-system", values=WITH_AN_IMAGE)
    gc.freeze()  # a collection in a fork would copy every page of the collected suite


def _problem(word: str, mutant: str, rule: str, finding: Finding) -> str:
    return f"{word:9} {mutant}: {rule}: {finding.verdict} {finding.test} {finding.detail}".rstrip()


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
