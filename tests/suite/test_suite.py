"""Tests the suite's pytest plugin (markers, verdicts and reports) with four sample rules."""

import json
from pathlib import Path
from xml.etree import ElementTree

import pytest

from spec_tests import plugin
from spec_tests.registry import CatalogueError, load
from spec_tests.report.results import NOTHING_TRIED
from spec_tests.report.run_info import RunInfo

RULES = """
- {id: XX-ONE-01, doc: page#first, seen: [api], text: The first thing holds.}
- {id: XX-ONE-02, doc: page#first, seen: [csi], text: The second thing holds.}
- {id: XX-TWO-01, doc: page#second, seen: [hub], clock: true, text: The third thing holds.}
- {id: XX-TWO-02, doc: page#second, seen: [log], text: "<b>The fourth</b> thing holds."}
"""
ALL = 'import pytest\n@pytest.mark.rule("XX-ONE-01", "XX-ONE-02", "XX-TWO-01")\n'


@pytest.fixture
def suite(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    """Give a temporary suite with four rules, of which the fourth is pending."""
    (pytester.path / "rules").mkdir()
    (pytester.path / "rules" / "page.yaml").write_text(RULES)
    (pytester.path / "pending.txt").write_text("XX-TWO-02  # nobody wrote it\n")
    monkeypatch.setattr(plugin, "_SUITE", pytester.path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    info = RunInfo("in-process", "someone", "1.2", ("clock",), "pytest <all>", 1_800_000_000.0)
    pytester.makeconftest(
        "from spec_tests.stash import RUN_INFO\n"
        "from spec_tests.report.run_info import RunInfo\n"
        f"def pytest_configure(config):\n    config.stash[RUN_INFO] = {info!r}\n"
    )
    return pytester


def run(suite: pytest.Pytester, *arguments: str) -> pytest.RunResult:
    """Run pytest on the temporary suite, with `spec_tests.plugin` loaded."""
    return suite.runpytest_inprocess("-p", "spec_tests.plugin", "--strict-markers", *arguments)


def report(suite: pytest.Pytester) -> dict[str, str]:
    """Return the verdicts of the written report.json."""
    document = json.loads((suite.path / "build/spec-report/in-process/report.json").read_text())
    return {rule["id"]: rule["verdict"] for rule in document["rules"]}


def test_a_complete_run_leaves_its_report(suite: pytest.Pytester) -> None:
    """The report has three files with the verdicts, and the HTML escapes the rules' texts."""
    suite.makepyfile(ALL + "def test_all(): pass\n")
    assert run(suite).ret == pytest.ExitCode.OK
    folder = suite.path / "build/spec-report/in-process"
    document = json.loads((folder / "report.json").read_text())
    assert document["target"] == {
        "kind": "in-process",
        "name": "someone",
        "version": "1.2",
        "features": ["clock"],
    }
    assert document["summary"] == {
        "passed": 3,
        "failed": 0,
        "unsupported": 0,
        "expected-failure": 0,
        "untested": 1,
        "suite-error": 0,
        "passed-in-part": 0,
    }
    assert document["rules"][0]["tests"][0].keys() == {"nodeid", "outcome", "seconds"}
    cases = ElementTree.parse(folder / "junit.xml").iter("testcase")  # noqa: S314 - our own file
    assert [case.get("name") for case in cases] == ["test_all"]
    page = (folder / "index.html").read_text()
    assert "&lt;b&gt;The fourth&lt;/b&gt;" in page
    assert "<script" not in page
    assert "src=" not in page


def test_a_failed_test_prints_the_text_of_its_rules(suite: pytest.Pytester) -> None:
    suite.makepyfile(ALL + "def test_all(): assert 1 == 2\n")
    result = run(suite)
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["*rule XX-TWO-01 (page#second)*", "The third thing holds."])
    assert report(suite)["XX-ONE-01"] == "failed"
    text = (suite.path / "build/spec-report/in-process/report.json").read_text()
    assert "assert 1 == 2" in text


def test_an_exception_other_than_an_assertion_is_a_suite_error(suite: pytest.Pytester) -> None:
    suite.makepyfile(ALL + "def test_all(): {}['missing']\n")
    assert run(suite).ret == pytest.ExitCode.TESTS_FAILED
    assert report(suite)["XX-ONE-01"] == "suite-error"
    text = (suite.path / "build/spec-report/in-process/report.json").read_text()
    assert json.loads(text)["rules"][0]["tests"][0]["reason"] == "KeyError: 'missing'"


@pytest.mark.parametrize(
    ("message", "verdict"),
    [
        ('admission webhook "guard.example" denied the request: no', "failed"),
        ('Internal error occurred: failed calling webhook "guard.example": EOF', "failed"),
        ('pods "missing" not found', "suite-error"),
    ],
)
def test_a_write_that_a_webhook_stops_is_a_failed_rule(
    suite: pytest.Pytester, message: str, verdict: str
) -> None:
    """A webhook's denial or outage fails the rule; other uncaught API errors are suite errors."""
    error = f"from emulator.errors import ApiError\nraise ApiError({{'message': {message!r}}})"
    suite.makepyfile(ALL + "def test_all():\n    " + error.replace("\n", "\n    "))
    assert run(suite).ret == pytest.ExitCode.TESTS_FAILED
    assert report(suite)["XX-ONE-01"] == verdict


def test_a_failure_in_a_judging_block_fails_only_its_rule(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        "from spec_tests.judging import judging\n" + ALL + "def test_all():\n"
        "    with judging('XX-ONE-02'):\n        assert {'code': 'OK'} == {}, 'answered OK'\n"
        "    with judging('XX-TWO-01'):\n        assert True\n"
    )
    assert run(suite).ret == pytest.ExitCode.TESTS_FAILED
    assert [*report(suite).values()] == ["passed", "failed", "passed", "untested"]
    document = json.loads((suite.path / "build/spec-report/in-process/report.json").read_text())
    assert document["rules"][1]["tests"][0]["reason"].startswith("answered OK: ")


def test_a_rule_of_an_unclaimed_level_does_not_fail(
    suite: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plugin, "_unclaimed", lambda _: {"XX-ONE-02": "the level is not claimed"})
    suite.makepyfile(
        "from spec_tests.judging import judging\n" + ALL + "def test_one():\n"
        "    with judging('XX-ONE-02'):\n        assert False\n"
    )
    assert run(suite).ret == pytest.ExitCode.OK
    found = report(suite)
    assert found["XX-ONE-01"] == "passed"
    assert found["XX-ONE-02"] == "unsupported"


def test_an_unsupported_set_up_makes_later_blocks_unsupported(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        "from spec_tests.judging import Unsupported, judging\n" + ALL + "def test_all():\n"
        "    def set_up(): raise Unsupported('no disk')\n"
        "    set_up()\n    with judging('XX-TWO-01'):\n        pass\n"
    )
    run(suite)
    assert report(suite)["XX-TWO-01"] == "unsupported"


def test_a_rule_whose_block_was_not_reached_is_untested(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        "from spec_tests.judging import judging\n" + ALL + "def test_all():\n"
        "    assert False\n    with judging('XX-TWO-01'):\n        pass\n"
    )
    run(suite)
    assert [*report(suite).values()] == ["failed", "failed", "untested", "untested"]


def test_a_partly_supported_rule_passes_in_part(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        "from spec_tests.targets import Unsupported\n" + ALL + "def test_all(): pass\n"
        '@pytest.mark.rule("XX-ONE-02")\ndef test_more(): raise Unsupported("no such disk")\n'
    )
    assert run(suite).ret == pytest.ExitCode.OK
    assert report(suite)["XX-ONE-02"] == "passed-in-part"


def test_a_leaked_secret_fails_only_the_rules_about_secrets(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        "import pytest\n@pytest.fixture(autouse=True)\ndef search(request):\n    yield\n"
        "    found = {'XX-ONE-02': ['the log holds the secret hf_abc…']}\n"
        "    request.node.user_properties.append(('leaks', found))\n"
        '@pytest.mark.rule("XX-ONE-01", "XX-TWO-01")\ndef test_all(): pass\n'
    )
    assert run(suite).ret == pytest.ExitCode.TESTS_FAILED
    assert [*report(suite).values()] == ["passed", "failed", "passed", "untested"]


def test_a_rule_with_a_passing_and_a_failing_test_fails(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        ALL + "def test_all(): pass\n"
        '@pytest.mark.rule("XX-ONE-02")\ndef test_again(): assert False\n'
    )
    run(suite)
    assert report(suite) == {
        "XX-ONE-01": "passed",
        "XX-ONE-02": "failed",
        "XX-TWO-01": "passed",
        "XX-TWO-02": "untested",
    }


def test_a_pending_rule_that_passes_fails_the_run(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        ALL + 'def test_all(): pass\n@pytest.mark.rule("XX-TWO-02")\ndef test_new(): pass\n'
    )
    result = run(suite)
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["BREACH XX-TWO-02 has a passing test*"])


def test_the_list_of_unused_permissions_must_be_exact(suite: pytest.Pytester) -> None:
    """The --idle-rights file must list exactly the unused RBAC permissions, each with a reason."""
    suite.makepyfile(
        "from spec_tests.stash import RIGHTS\n" + ALL + "def test_all(pytestconfig):\n"
        "    rights = pytestconfig.stash[RIGHTS]\n"
        '    rights.granted = {("a", "pods", verb) for verb in ("get", "list")}\n'
        '    rights.used = {("a", "pods", "list")}\n'
    )
    listed = suite.path / "idle.toml"
    run(suite).stdout.fnmatch_lines(["granted and never used: a: get pods"])
    listed.write_text('"a: get pods" = "a cluster of another kind asks for it"\n')
    assert run(suite, "--idle-rights", "idle.toml").ret == pytest.ExitCode.OK
    listed.write_text('"a: list pods" = "nothing lists"\n')
    result = run(suite, "--idle-rights", "idle.toml")
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(
        ["BREACH a: get pods: granted and never used*", "BREACH a: list pods: *but used*"]
    )
    listed.write_text('"a: get pods" = ""\n')
    assert run(suite, "--idle-rights", "idle.toml").ret == pytest.ExitCode.USAGE_ERROR


def test_expected_failures_are_strict(suite: pytest.Pytester) -> None:
    """A listed rule that fails is expected; one that passes or does not exist fails the run."""
    suite.makepyfile(
        ALL + "def test_all(): pass\n"
        '@pytest.mark.rule("XX-ONE-02")\ndef test_again(): assert False\n'
    )
    entry = 'XX-ONE-02 = {reason = "not built yet", tests = ["test_again"]}\r\n'
    (suite.path / "known.toml").write_text(entry, "utf-8-sig")
    assert run(suite, "--expected-failures", "known.toml").ret == pytest.ExitCode.OK
    # The rule counts as an expected failure although test_all, which also names it, passes.
    assert report(suite)["XX-ONE-02"] == "expected-failure"
    (suite.path / "known.toml").write_text('XX-TWO-01 = "old"\nXX-TEN-01 = "none"\n')
    result = run(suite, "--expected-failures", "known.toml")
    result.stdout.fnmatch_lines(
        ["BREACH XX-TEN-01 is expected to fail and is no rule", "BREACH XX-TWO-01*passes*"]
    )


@pytest.mark.parametrize("where", ["body", "fixture"])
def test_an_unsupported_condition_is_reported(suite: pytest.Pytester, where: str) -> None:
    raising = "raise Unsupported('no such disk')\n"
    fixture = f"@pytest.fixture\ndef made(): {raising if where == 'fixture' else 'pass'}\n"
    body = f"def test_all(made): {raising if where == 'body' else 'pass'}\n"
    suite.makepyfile(
        "from spec_tests.targets import Unsupported\nimport pytest\n" + fixture + ALL + body
    )
    assert run(suite).ret == NOTHING_TRIED
    assert report(suite)["XX-ONE-01"] == "unsupported"
    text = (suite.path / "build/spec-report/in-process/report.json").read_text()
    assert '"reason": "no such disk"' in text


def test_the_processes_target_needs_a_manifest(suite: pytest.Pytester) -> None:
    suite.makepyfile(ALL + "def test_all(): pass\n")
    result = run(suite, "--target", "processes")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*needs --manifest FILE*"])


def test_a_test_that_needs_a_missing_tool_is_reported_as_not_run(
    suite: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plugin, "missing", lambda names: names)
    suite.makepyfile(ALL + '@pytest.mark.needs("kubectl")\ndef test_all(): pass\n')
    result = run(suite)
    assert result.ret == NOTHING_TRIED
    result.stdout.fnmatch_lines(["NOT RUN *test_all: needs kubectl"])
    assert report(suite)["XX-ONE-01"] == "untested"


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("def test_all(): pass\n", "names no rule"),
        ('@pytest.mark.rule("XX-ONE-99")\ndef test_all(): pass\n', "is no rule"),
        ('@pytest.mark.needs("luck")\ndef test_all(): pass\n', "no probe for"),
    ],
)
def test_a_wrong_marker_stops_the_run(suite: pytest.Pytester, text: str, complaint: str) -> None:
    suite.makepyfile("import pytest\n" + text)
    result = run(suite)
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines([f"*{complaint}*"])


def test_a_part_of_the_suite_writes_no_report(suite: pytest.Pytester) -> None:
    """A run that leaves rules out does not overwrite the verdicts of a complete one."""
    suite.makepyfile('import pytest\n@pytest.mark.rule("XX-ONE-01")\ndef test_one(): pass\n')
    run(suite).stdout.fnmatch_lines(["report: not written*"])
    assert not (suite.path / "build").exists()
    run(suite, "--spec-report", "here")
    assert (suite.path / "here/index.html").exists()


@pytest.mark.parametrize(
    "item",
    [
        "{id: XX-ONE-01, doc: page#a, seen: [api]}",
        "{id: one, doc: page#a, seen: [api], text: x}",
        "{id: XX-ONE-01, doc: page, seen: [api], text: x}",
        "{id: XX-ONE-01, doc: page#a, seen: [moon], text: x}",
        "{id: XX-ONE-01, doc: page#a, seen: [api], text: x, owner: me}",
    ],
)
def test_a_malformed_rule_is_refused(tmp_path: Path, item: str) -> None:
    (tmp_path / "rules").mkdir()
    (tmp_path / "rules" / "page.yaml").write_text(f"- {item}\n")
    (tmp_path / "pending.txt").write_text("")
    with pytest.raises(CatalogueError, match=r"page\.yaml"):
        load(tmp_path)
