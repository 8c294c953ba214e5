"""Tests `make test`, `make gate` and `make periodic`, with stubs for the targets that they run."""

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
from tests.gate.parts import GATE, KIND, PERIODIC, TEST, Part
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

    def record(self, piece: str) -> dict[str, str]:
        return json.loads((self.folder / f"docs/checks/{piece}.json").read_text())

    def edit_record(self, piece: str, **fields: str) -> None:
        text = json.dumps(self.record(piece) | fields)
        (self.folder / f"docs/checks/{piece}.json").write_text(text)

    def script(self, target: str, text: str) -> None:
        (self.work / target).write_text(text)

    def core_on_kind(self, verdict: str) -> None:
        folder, report = "build/periodic/kind-core", json.dumps({"levels": {"core": verdict}})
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


def test_the_gate_passes_once_every_periodic_piece_has(checkout: Checkout) -> None:
    status, output = checkout.run("gate")
    assert status == 1
    assert len(checkout.ran) == len(GATE)
    assert f"\nperiodic FAILED {len(PERIODIC)} due: make periodic MINUTES=" in output

    assert checkout.run("periodic")[0] == 0
    checkout.commit()
    status, output = checkout.run("gate")
    assert status == 0
    assert output.endswith(f"The gate has passed at {checkout.head}.\n")


def test_a_piece_that_last_failed_or_predates_the_release_fails_the_gate(checkout) -> None:
    checkout.run("periodic")
    checkout.script("mutants", "false")
    assert checkout.run("periodic", "mutants")[0] == 1
    checkout.edit_record("walk", previous_release="0.0.1")
    status, output = checkout.run("gate", "periodic")
    assert status == 1
    assert f"\nmutants DUE, 70 minutes: it failed at {checkout.head}\n" in output
    assert "\nwalk DUE, 5 minutes: it has not passed since " in output
    assert output.count("DUE") == 2


def test_a_result_names_its_commit_date_and_cpu(checkout: Checkout) -> None:
    assert checkout.run("periodic", "walk")[0] == 0
    record = checkout.record("walk")
    assert (record["outcome"], record["commit"]) == ("passed", checkout.head)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", record["date"])
    assert record["cpu"].startswith(f"{os.cpu_count()} cores of ")


def test_the_stalest_pieces_that_fit_run_first(checkout: Checkout) -> None:
    checkout.run("periodic")
    checkout.edit_record("mutants", date="2001")
    checkout.edit_record("lowest", date="2002")
    checkout.edit_record("walk", date="2003")
    checkout.edit_record("engines", date="9999", outcome="FAILED")
    assert checkout.run("periodic", "--minutes=10")[0] == 0
    assert checkout.ran[:3] == ["engines", "lowest", "walk"]
    assert "mutants" not in checkout.ran


def test_the_time_that_a_piece_took_is_not_given_to_another(checkout: Checkout) -> None:
    an_hour_for_each = """
import pathlib, types
ran = pathlib.Path("work/ran")
hours = lambda: len(set(ran.read_text().split()) - {"Makefile"})
gate.time = types.SimpleNamespace(monotonic=lambda: 3600 * hours())
"""
    assert checkout.run("periodic", "--minutes=90", patch=an_hour_for_each)[0] == 0
    assert checkout.ran == ["cluster-life", "upgrades"]


def test_a_piece_that_cannot_run_keeps_its_last_result(checkout: Checkout) -> None:
    checkout.run("periodic", "go-edits", "cluster-life")
    before = checkout.record("go-edits"), checkout.record("cluster-life")
    checkout.commit()
    checkout.script("cluster-life", f"{_PYTEST} -k skips")
    status, output = checkout.run("periodic", "go-edits", "cluster-life", missing="go")
    assert status == 1
    assert "\ngo-edits not run needs go\n" in output
    assert (checkout.record("go-edits"), checkout.record("cluster-life")) == before


def test_a_result_is_stored_only_for_the_files_of_a_commit(checkout: Checkout) -> None:
    checkout.script("walk", "touch new-file")
    assert "\nwalk not run the files differ from " in checkout.run("periodic", "walk")[1]
    assert not (checkout.folder / "docs").exists()
    status, output = checkout.run("periodic", "walk")
    assert (status, checkout.ran) == (2, [])
    assert "first commit all changes" in output
    assert "but not for one commit" in checkout.run("gate", "check")[1]


def test_no_piece_runs_once_its_result_could_not_be_stored(checkout: Checkout) -> None:
    checkout.script("lowest", "touch new-file")
    status, output = checkout.run("periodic", "lowest", "walk")
    assert (status, checkout.ran) == (1, ["lowest"])
    assert "No further piece runs" in output


def test_no_result_is_stored_for_a_page_that_is_not_committed(checkout: Checkout) -> None:
    (checkout.folder / "docs").mkdir()
    (checkout.folder / "docs/tutorial.md").touch()
    assert (checkout.run("periodic", "tutorial")[0], checkout.ran) == (2, [])


def test_the_gate_names_no_commit_while_the_results_are_not_in_it(checkout: Checkout) -> None:
    checkout.run("periodic")
    assert "but not for one commit" in checkout.run("gate", "periodic")[1]


def test_a_docker_without_its_engine_fails_no_piece(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    piece, client = Part("on-kind", needs=("docker",)), tmp_path / "docker"
    assert lacking(piece) == "needs docker"
    client.touch(0o755)
    for status, expected in (1, "needs docker"), (0, ""):
        client.write_text(f"#!/bin/sh\nexit {status}\n")
        assert lacking(piece) == expected


def test_a_hosted_runner_leaves_out_kind_and_the_benchmarks(checkout: Checkout) -> None:
    for command in "periodic", "gate":
        checkout.run(command, "--hosted")
        assert checkout.ran
        assert not {"kind-anew", "figures", "bench-release"} & set(checkout.ran)
    assert "make gate PARTS='periodic'" in checkout.run("gate", "--hosted")[1]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_piece_cleans_up_and_earlier_results_stay(checkout, number) -> None:
    checkout.script("mutants", _CLEANS_UP.format(python=sys.executable))
    process = checkout.start("periodic")
    eventually((checkout.work / "began").exists, "the piece begins")
    (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
    status, output = finished(process)
    assert status == 130
    eventually((checkout.work / "cleaned").exists, "the piece cleans up")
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


def prepare_report(checkout: Checkout, target: str, piece: str, name: str, rules, version="1"):
    """Let a stub target leave a report in which some rules pass, with the piece as its commit."""
    registry = load()
    tests = [Result(f"test-{rule}", (rule,), Outcome.PASSED, 1) for rule in rules]
    info = RunInfo("cluster", "ours", version, (), "a command", 0)
    write(checkout.work / piece / name, info, registry, judge(registry, tests, {}), piece)
    checkout.script(target, f"mkdir -p build/periodic; cp -R work/{piece} build/periodic/")


def test_only_the_report_of_a_passed_piece_is_stored(checkout: Checkout) -> None:
    prepare_report(checkout, "conformance", "report", "gpustack-delivery", load().rules)
    script = (checkout.work / "conformance").read_text()
    checkout.script("conformance", f"{script}; false")
    checkout.run("periodic", "report")
    assert submitted.read(checkout.folder / "docs") == []

    checkout.script("conformance", script)
    assert checkout.run("periodic", "report")[0] == 0
    assert checkout.ran == ["conformance", "pages"]
    assert [each.stem for each in submitted.read(checkout.folder / "docs")] == ["gpustack-delivery"]


def test_the_pieces_on_kind_make_one_report_that_names_their_commits(checkout: Checkout) -> None:
    docs = checkout.folder / "docs"
    (docs / submitted.FOLDER).mkdir(parents=True)
    rules = list(load().rules)

    def run(number: int, version: str = "1") -> str:
        name = KIND[number].name
        prepare_report(checkout, "kind-anew", name, name, rules[number :: len(KIND)], version)
        status, output = checkout.run("periodic", name)
        assert status == 0
        return output

    assert "until these have passed: kind-waits, " in run(0)
    run(1)
    run(2)
    assert "is of another target" in run(3, version="2")
    assert submitted.read(docs) == []
    run(3)
    (merged,) = submitted.read(docs)
    assert merged.stem == "gpustack-delivery-cluster"
    assert merged.document["summary"]["passed"] == len(rules)
    assert merged.document["suite"]["commit"] == " and ".join(piece.name for piece in KIND)


def test_a_stored_result_does_not_mark_the_next_report_as_dirty(checkout: Checkout) -> None:
    checkout.run("periodic", "walk")
    checkout.commit()
    checkout.edit_record("walk", note="changed")
    assert origin._commit_of(checkout.folder) == checkout.head
    (checkout.folder / "Makefile").write_text("")
    assert origin._commit_of(checkout.folder) == f"{checkout.head}-dirty"
