"""Tests that a failure which one test has proven shows everywhere, whatever else happens."""

from xml.etree import ElementTree

import pytest

from spec_tests.registry import load
from spec_tests.report import results
from spec_tests.report.merging import merge
from tests.suite.test_suite import run, suite
from tests.suite.test_verdicts import HEAD, verdicts

__all__ = ["suite"]

RULE = "import pytest\n@pytest.mark.rule('XX-ONE-01')\n"
FAILS = f"{RULE}def test_fails(): assert False, 'the proof'\n"
BREAKS = f"{RULE}def test_breaks(): raise OSError('a bug')\n"
BROKEN_FIXTURE = "import pytest\n@pytest.fixture\ndef broken():\n    yield\n    raise OSError\n"


def junit_failures(suite: pytest.Pytester) -> list[ElementTree.Element]:
    """Return the failures in out/junit.xml."""
    return ElementTree.parse(suite.path / "out/junit.xml").findall(".//failure")  # noqa: S314 - ours


@pytest.mark.parametrize("tests", [FAILS + BREAKS, BREAKS + FAILS], ids=["before", "after"])
def test_a_failure_outweighs_an_error_of_the_suite_in_another_test(suite, monkeypatch, tests):
    start = results.Results.pytest_sessionstart

    def print_each_verdict(self):
        start(self)
        self._live = True

    monkeypatch.setattr(results.Results, "pytest_sessionstart", print_each_verdict)
    suite.makepyfile(tests)
    output = run(suite, "--spec-report=out").stdout
    output.fnmatch_lines(["failed * XX-ONE-01 *", "*seen: the proof"], consecutive=True)
    assert verdicts(suite)[0] == "failed"
    page = (suite.path / "out/index.html").read_text()
    assert page.index("Seen:</b> the proof") < page.index("Seen:</b> a bug")
    merge([suite.path / "out"], suite.path / "out", load(suite.path))
    assert verdicts(suite)[0] == "failed"


@pytest.mark.parametrize(
    ("fixture", "then", "others"),
    [
        ("", "raise Unsupported('too long')", "unsupported"),
        ("", "raise OSError", "suite-error"),
        ("broken", "pass", "suite-error"),
    ],
)
def test_a_failure_outlasts_what_happens_later_in_its_test(suite, fixture, then, others):
    suite.makepyfile(
        f"{BROKEN_FIXTURE}{HEAD}def test_all({fixture}):\n"
        f"    with judging('XX-TWO-01'): assert False, 'the proof'\n    {then}\n"
    )
    assert run(suite, "--spec-report=out").ret == pytest.ExitCode.TESTS_FAILED
    assert verdicts(suite) == [others, others, "failed"]
    (failure,) = junit_failures(suite)
    assert failure.get("message") == "XX-TWO-01: the proof"
    assert "where the test stopped" in failure.text


def test_merging_keeps_a_failure_although_the_test_broke_when_it_was_repeated(suite):
    for part, error in (("first", "AssertionError"), ("second", "OSError")):
        suite.makepyfile(f"{RULE}def test_one(): raise {error}\n")
        run(suite, f"--spec-report={part}")
    merge([suite.path / "first", suite.path / "second"], suite.path / "out", load(suite.path))
    assert verdicts(suite)[0] == "failed"


def test_an_expected_failure_shows_but_excuses_no_error_of_the_suite(suite):
    suite.maketxtfile(expected='XX-ONE-01 = "why"')
    suite.makepyfile(
        f"{HEAD}def test_breaks():\n    raise OSError('a bug')\n"
        f"    with judging('XX-TWO-01'): pass\n{FAILS}"
    )
    result = run(suite, "--expected-failures=expected.txt", "--rule=XX-ONE-01", "--spec-report=out")
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    assert verdicts(suite)[0] == "expected-failure"
    result.stdout.fnmatch_lines(["BREACH XX-ONE-01 * the suite broke in a test: a bug"])
