"""Tests `make test`, `make gate` and the longer checks, with stubs for the targets they run."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from spec_tests.registry import load
from spec_tests.report import origin, submitted
from spec_tests.report.run_info import RunInfo
from spec_tests.report.verdicts import TestOutcome as Outcome
from spec_tests.report.verdicts import TestResult as Result
from spec_tests.report.verdicts import judge
from spec_tests.report.writer import write
from spec_tests.waiting import eventually
from tests.gate.parts import GATE, KIND, PERIODIC, RELEASE_CHECKS, TEST, Part
from tests.gate.runner import lacking
from tests.repository.tree import ROOT

pytestmark = pytest.mark.needs("git")

_RUNNER = """
import sys, tests.gate.__main__ as gate
from tests.gate import runner
runner._is_met = lambda need: need != {missing!r}
{patch}
sys.exit(gate.main())
"""
# Each target logs its name, and runs the script of that name if there is one.
_MAKEFILE = """
slow:
docs: pages ;
%:
\t@case $@ in *-down) exit;; esac; echo $@ >>work/ran; [ ! -e work/$@ ] || . work/$@
"""
_TESTS = """
import pytest
def test_runs(): assert True
@pytest.mark.skip(reason="needs a cluster")
def test_skips(): assert False
@pytest.mark.skip(reason="needs root")
def test_as_root(): assert False
@pytest.mark.skip(reason="unsupported: it does not apply")
def test_never(): assert False
"""
_PYTEST = f"{sys.executable} -m pytest -p tests.gate.omissions -p no:cacheprovider work"
# As in `make slow`, the program is not the last command of its shell, which passes on no signal.
_CLEANS_UP = """
{python} -c '
import pathlib, signal
try:
    pathlib.Path("work/began").touch()
    signal.pause()
finally:
    pathlib.Path("work/cleaned").touch()
' >/dev/null; true
"""


class Checkout:
    """A temporary git repository whose stub make targets log their name and run a given script."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.work = folder, folder / "work"
        self.work.mkdir()
        self.environment = os.environ | {"PYTHONPATH": str(ROOT), "MAKEFLAGS": ""}
        (self.work / "test_some.py").write_text(_TESTS)
        self.core_on_kind("met")
        (folder / "Makefile").write_text(_MAKEFILE)
        (folder / ".gitignore").write_text("work/\nbuild/\n")
        self._git("init")
        self.commit()

    def _git(self, *arguments: str) -> str:
        command = ["git", "-c", "user.name=t", "-c", "user.email=t@example.com", *arguments]
        return subprocess.check_output(command, cwd=self.folder, text=True)  # noqa: S603 - fixed words

    def commit(self) -> None:
        self._git("add", ".")
        self._git("commit", "--allow-empty", "--no-gpg-sign", "-m", "next")

    @property
    def head(self) -> str:
        return self._git("rev-parse", "HEAD")[:12]

    def record(self, check: str) -> dict[str, str]:
        return json.loads((self.folder / f"docs/checks/{check}.json").read_text())

    def edit_record(self, check: str, **fields: str) -> None:
        text = json.dumps(self.record(check) | fields)
        (self.folder / f"docs/checks/{check}.json").write_text(text)

    def script(self, target: str, text: str) -> None:
        (self.work / target).write_text(text)

    def core_on_kind(self, verdict: str) -> None:
        folder, report = "build/checks/kind-core", json.dumps({"levels": {"core": verdict}})
        self.script("kind-anew", f"mkdir -p {folder}; echo '{report}' >{folder}/report.json")

    def start(self, *arguments: str, missing: str = "", patch: str = "") -> subprocess.Popen[str]:
        (self.work / "ran").write_text("")
        return subprocess.Popen(  # noqa: S603 - our own code
            [sys.executable, "-c", _RUNNER.format(missing=missing, patch=patch), *arguments],
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, *arguments: str, **machine: str) -> tuple[int, str]:
        return finished(self.start(*arguments, **machine))

    @property
    def ran(self) -> list[str]:
        return [line for line in (self.work / "ran").read_text().split() if line != "Makefile"]


def finished(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Wait for a process; return its exit status, and its output without times and padding."""
    output, _ = process.communicate()
    return process.returncode, re.sub(" +", " ", re.sub(r" +\d+:\d\d", "", output))


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def test_make_test_goes_on_after_a_failure(checkout: Checkout) -> None:
    checkout.script("check", "false")
    status, output = checkout.run("test", "slow")
    assert status == 1
    assert checkout.ran == [*TEST, "slow"]
    assert "\ncheck FAILED\nquick passed\n" in output


def test_the_gate_passes_once_every_release_check_has(checkout: Checkout) -> None:
    status, output = checkout.run("gate")
    assert status == 1
    assert len(checkout.ran) == len(GATE)
    assert f"\nrelease-checks FAILED {len(RELEASE_CHECKS)} due: make release-checks\n" in output

    assert checkout.run("release-checks")[0] == 0
    checkout.commit()
    status, output = checkout.run("gate")
    assert status == 0
    assert output.endswith(f"The gate has passed at {checkout.head}.\n")


def test_a_check_that_last_failed_or_predates_the_release_is_due(checkout: Checkout) -> None:
    checkout.run("release-checks")
    checkout.script("mutants", "false")
    assert checkout.run("release-checks", "mutants")[0] == 1
    checkout.edit_record("soak-full", previous_release="0.0.1")
    status, output = checkout.run("gate", "release-checks")
    assert status == 1
    assert f"\nmutants DUE, 70 minutes: it failed at {checkout.head}\n" in output
    assert "\nsoak-full DUE, 70 minutes: it has not passed since " in output
    assert output.count("DUE") == 2
    checkout.run("release-checks")
    assert checkout.ran == ["mutants", "soak-full"]


def test_a_periodic_check_that_fails_stores_nothing_and_blocks_no_release(checkout) -> None:
    checkout.run("release-checks")
    checkout.commit()
    checkout.script("coverage", "false")
    status, output = checkout.run("periodic")
    assert (status, len(checkout.ran)) == (1, len(PERIODIC))
    assert "\ncoverage FAILED\nwalk passed\n" in output
    assert checkout.run("gate")[1].endswith(f"The gate has passed at {checkout.head}.\n")


def test_a_check_that_cannot_run_keeps_its_last_result(checkout: Checkout) -> None:
    checkout.run("release-checks", "go-reports", "cluster-life")
    before = checkout.record("go-reports"), checkout.record("cluster-life")
    checkout.commit()
    checkout.script("cluster-life", f"{_PYTEST} -k skips")
    status, output = checkout.run("release-checks", "go-reports", "cluster-life", missing="go")
    assert status == 1
    assert "\ngo-reports not run needs go\n" in output
    assert (checkout.record("go-reports"), checkout.record("cluster-life")) == before


def test_a_result_is_stored_only_for_the_files_of_a_commit(checkout: Checkout) -> None:
    checkout.script("soak-full", "touch new-file")
    assert (
        "\nsoak-full not run the files differ from "
        in checkout.run("release-checks", "soak-full")[1]
    )
    assert not (checkout.folder / "docs").exists()
    status, output = checkout.run("release-checks", "soak-full")
    assert (status, checkout.ran) == (2, [])
    assert "first commit all changes" in output
    assert "but not for one commit" in checkout.run("gate", "check")[1]


def test_no_check_runs_once_its_result_could_not_be_stored(checkout: Checkout) -> None:
    checkout.script("mutants", "touch new-file")
    status, output = checkout.run("release-checks", "mutants", "soak-full")
    assert (status, checkout.ran) == (1, ["mutants"])
    assert "No further check runs" in output


def test_no_result_is_stored_for_a_page_that_is_not_committed(checkout: Checkout) -> None:
    (checkout.folder / "docs").mkdir()
    (checkout.folder / "docs/tutorial.md").touch()
    assert (checkout.run("release-checks")[0], checkout.ran) == (2, [])


def test_the_gate_names_no_commit_while_the_results_are_not_in_it(checkout: Checkout) -> None:
    checkout.run("release-checks")
    assert "but not for one commit" in checkout.run("gate", "release-checks")[1]


def test_a_docker_without_its_engine_fails_no_check(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    check, client = Part("on-kind", needs=("docker",)), tmp_path / "docker"
    assert lacking(check) == "needs docker"
    client.touch(0o755)
    for status, expected in (1, "needs docker"), (0, ""):
        client.write_text(f"#!/bin/sh\nexit {status}\n")
        assert lacking(check) == expected


def test_a_hosted_runner_leaves_out_kind_and_the_benchmarks(checkout: Checkout) -> None:
    for command in "periodic", "gate":
        _, output = checkout.run(command, "--hosted")
        assert checkout.ran
        assert not {"kind-anew", "figures", "bench-release"} & set(checkout.ran)
    assert "make gate PARTS='release-checks'" in output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_check_cleans_up_and_earlier_results_stay(checkout, number) -> None:
    checkout.script("mutants", _CLEANS_UP.format(python=sys.executable))
    process = checkout.start("release-checks")
    eventually((checkout.work / "began").exists, "the check begins")
    (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
    status, output = finished(process)
    assert status == 130
    eventually((checkout.work / "cleaned").exists, "the check cleans up")
    assert "\ncluster-life passed\nmutants not run interrupted\n" in output
    assert [file.name for file in checkout.folder.glob("docs/checks/*")] == ["cluster-life.json"]


def test_a_part_that_hangs_is_stopped_and_fails(checkout: Checkout) -> None:
    checkout.script("check", "sleep 600")
    impatient = "runner._timeout_seconds = lambda part: 1 if part.name == 'check' else None"
    status, output = checkout.run("gate", "check", "user", patch=impatient)
    assert status == 1
    assert "\ncheck FAILED stopped, because it seemed to hang\nuser passed\n" in output


def test_what_could_not_run_is_never_shown_as_passed(checkout: Checkout) -> None:
    checkout.script("slow", f"{_PYTEST} -k 'runs or skips'")
    checkout.script("cluster-oldest", f"{_PYTEST} -k 'not never'")
    status, output = checkout.run("gate", "slow", "cluster-oldest", "kind-core", missing="docker")
    assert status == 1
    assert output.startswith("kind-core cannot run here: it needs docker.\n")
    assert "\nslow passed in part 1 not run: needs a cluster\n" in output
    assert "\ncluster-oldest not run needs a cluster; needs root\n" in output
    assert "\nkind-core not run needs docker\n" in output
    assert "make gate PARTS='cluster-oldest kind-core'" in output


def test_the_gate_fails_if_core_is_incomplete_on_kind(checkout: Checkout) -> None:
    checkout.core_on_kind("incomplete")
    status, output = checkout.run("gate", "kind-core")
    assert status == 1
    assert "\nkind-core FAILED core is incomplete: see " in output


def test_the_callers_environment_cannot_make_a_part_pass(checkout: Checkout) -> None:
    checkout.environment |= {"MAKEFLAGS": "i", "PYTEST_ADDOPTS": "--co", "CLUSTER_NAME": "mine"}
    checkout.script("check", "false")
    checkout.script("quick", '[ "$PYTEST_ADDOPTS$CLUSTER_NAME" ]')
    assert "\ncheck FAILED\nquick FAILED\n" in checkout.run("gate", "check", "quick")[1]


def test_a_change_is_what_differs_from_a_commit(checkout: Checkout) -> None:
    assert "no file differs from HEAD" in checkout.run("changed")[1]
    assert "git finds no commit 'nothing'" in checkout.run("changed", "nothing")[1]
    (checkout.folder / "tests/unit").mkdir(parents=True)
    (checkout.folder / "tests/unit/test_new.py").touch()
    assert (checkout.run("changed")[0], checkout.ran) == (0, ["check", "quick", "unit"])
    checkout.commit()
    assert (checkout.run("changed", "HEAD~")[0], checkout.ran) == (0, ["check", "quick", "unit"])


def prepare_report(checkout: Checkout, target: str, check: str, name: str, rules, version="1"):
    """Let a stub target leave a report in which some rules pass, with the check as its commit."""
    registry = load()
    tests = [Result(f"test-{rule}", (rule,), Outcome.PASSED, 1) for rule in rules]
    info = RunInfo("cluster", "ours", version, (), "a command", 0)
    write(checkout.work / check / name, info, registry, judge(registry, tests, {}), check)
    checkout.script(target, f"mkdir -p build/checks; cp -R work/{check} build/checks/")


def test_only_the_report_of_a_passed_check_is_stored(checkout: Checkout) -> None:
    prepare_report(checkout, "conformance", "report", "gpustack-delivery", load().rules)
    script = (checkout.work / "conformance").read_text()
    checkout.script("conformance", f"{script}; false")
    checkout.run("release-checks", "report")
    assert submitted.read(checkout.folder / "docs") == []

    checkout.script("conformance", script)
    assert checkout.run("release-checks", "report")[0] == 0
    assert checkout.ran == ["conformance", "pages"]
    assert [each.stem for each in submitted.read(checkout.folder / "docs")] == ["gpustack-delivery"]


def test_the_checks_on_kind_make_one_report_that_names_their_commits(checkout: Checkout) -> None:
    docs = checkout.folder / "docs"
    (docs / submitted.FOLDER).mkdir(parents=True)
    rules = list(load().rules)

    def run(number: int, version: str = "1") -> str:
        name = KIND[number].name
        prepare_report(checkout, "kind-anew", name, name, rules[number :: len(KIND)], version)
        status, output = checkout.run("release-checks", name)
        assert status == 0
        return output

    assert "until these have passed: kind-waits, " in run(0)
    run(1)
    run(2)
    refused = run(3, version="2")
    assert "is of another target" in refused
    assert "kind-plugin" in refused.partition("Due before a release:")[2]
    assert submitted.read(docs) == []
    assert "kind-" not in run(3).partition("Due before a release:")[2]
    (merged,) = submitted.read(docs)
    assert merged.stem == "gpustack-delivery-cluster"
    assert merged.document["summary"]["passed"] == len(rules)
    assert merged.document["suite"]["commit"] == " and ".join(check.name for check in KIND)


def test_a_stored_result_does_not_mark_the_next_report_as_dirty(checkout: Checkout) -> None:
    checkout.run("release-checks", "soak-full")
    checkout.commit()
    checkout.edit_record("soak-full", note="changed")
    assert origin._commit_of(checkout.folder) == checkout.head
    (checkout.folder / "Makefile").write_text("")
    assert origin._commit_of(checkout.folder) == f"{checkout.head}-dirty"
