"""The verdicts of partial runs, and the wording of what was seen."""

from __future__ import annotations

import json

import pytest

from spec_tests.levels import LEVELS
from tests.house.test_suite import ALL, run, suite
from tests.house.tree import ROOT

__all__ = ["suite"]

HEAD = "from spec_tests.judging import Unsupported, judging\n" + ALL


def verdicts(suite: pytest.Pytester) -> list[str]:
    """Return the verdicts of the report in the folder `out`."""
    rules = json.loads((suite.path / "out/report.json").read_text())["rules"]
    return [rule["verdict"] for rule in rules[:3]]


def test_only_selected_rules_get_a_verdict(suite: pytest.Pytester) -> None:
    """A rule that shares a test with the selected one neither passes nor fails the run."""
    suite.makepyfile(HEAD + "def test_all():\n    with judging('XX-TWO-01'): assert False\n")
    assert run(suite, "--rule=XX-ONE-01", "--spec-report=out").ret == pytest.ExitCode.OK
    assert verdicts(suite) == ["passed", "untested", "untested"]


def test_a_stopped_run_passes_unfinished_rules_in_part(suite: pytest.Pytester) -> None:
    """A test that was never started might have failed."""
    suite.makepyfile(
        HEAD + "def test_all(request): request.session.shouldstop = 'stopped'\n"
        "@pytest.mark.rule('XX-ONE-02')\ndef test_more(): assert False\n"
    )
    run(suite, "--spec-report=out")
    assert verdicts(suite) == ["passed", "passed-in-part", "passed"]


def test_an_unsupported_block_hides_no_later_failure(suite: pytest.Pytester) -> None:
    """The worst block of a rule decides."""
    suite.makepyfile(
        HEAD + "def test_all():\n    with judging('XX-TWO-01'): raise Unsupported('no')\n"
        "    with judging('XX-TWO-01'): assert False\n"
    )
    run(suite, "--spec-report=out")
    assert verdicts(suite) == ["passed", "passed", "failed"]


@pytest.mark.parametrize(
    ("check", "seen"),
    [
        ('entry["state"] == "Ready"', "state: found 'Failed', expected 'Ready'"),
        ('2**20 <= 2 * 500, "bytes sent"', "bytes sent: 1,048,576 exceeds 1,000"),
        ('"503" in entry["state"]', "'503' is not in 'Failed'"),
        ('entry.get("reason")', "reason: found none"),
        ("not entry", "entry: found {'state': 'Failed'}, expected none"),
        ('CsiResult("INTERNAL", "oops").ok', "answered INTERNAL: oops"),
    ],
)
def test_a_failure_reads_without_its_source(suite: pytest.Pytester, check: str, seen: str) -> None:
    """The reason has the values in words, then the test's own sentence."""
    with (suite.path / "conftest.py").open("a") as conftest:
        conftest.write("\nfrom spec_tests.conftest import pytest_assertrepr_compare\n")
    suite.makepyfile(
        f"from spec_tests.observe import CsiResult\n{ALL}def test_all():\n    'It works.'\n"
        f"    entry = dict(state='Failed')\n    assert {check}\n"
    )
    run(suite, "--spec-report=out")
    rule = json.loads((suite.path / "out/report.json").read_text())["rules"][0]
    assert rule["tests"][0]["reason"] == f"{seen}. Test: It works."


def test_the_docs_state_the_levels_as_they_are_printed() -> None:
    """The table in docs/conformance.md has each level's own sentence."""
    rows = "\n".join(f"| `{name}` | {level.promise} |" for name, level in LEVELS.items())
    assert rows in (ROOT / "docs/conformance.md").read_text("utf-8")
