"""Tests the runner of `make test` and `make gate` (the release checks) with stub make targets."""

from __future__ import annotations

import fcntl
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from spec_tests.waiting import eventually
from tests.gate.parts import GATE, TEST
from tests.repository.tree import ROOT

pytestmark = pytest.mark.needs("git")

_RUNNER = """
import sys, tests.gate.__main__ as gate
gate.missing = gate.omissions.missing = lambda needs: list(needs) * {missing}
sys.exit(gate.main())
"""
_NAMES = [part.name for part in GATE]
# Each target logs its part's name, which differs from the target's for kind and coverage.
_MAKEFILE = """
slow:
MEASURED = $(patsubst report,coverage,$(patsubst coverage-%,%,$@))
%:
\t@name=$(or $(word 2,$(subst /, ,$(filter .gate/kind-%,$(PYTEST_ARGS)))),$(MEASURED)); \\
\tcase $@ in *-down) exit;; esac; echo $$name >>work/ran; [ ! -e work/$$name ] || . work/$$name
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
        (folder / "Makefile").write_text(_MAKEFILE)
        self.write("gpustack_delivery/node/plugin.py", "first")
        self.write("docs/gitops.md", "Prose.\n```sh\nfirst\n```\n")
        (folder / ".gitignore").write_text("work/\n.gate/\n")
        self._git("init")
        self.commit()

    def _git(self, *arguments: str) -> None:
        command = ["git", "-c", "user.name=t", "-c", "user.email=t@example.com", *arguments]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)  # noqa: S603 - fixed words

    def commit(self) -> None:
        self._git("add", ".")
        self._git("commit", "--allow-empty", "--no-gpg-sign", "-m", "next")

    def write(self, name: str, text: str) -> None:
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def script(self, target: str, text: str) -> None:
        (self.work / target).write_text(text)

    def start(self, *arguments: str, missing: bool = False) -> subprocess.Popen[str]:
        (self.work / "ran").write_text("")
        return subprocess.Popen(  # noqa: S603 - our own code
            [sys.executable, "-c", _RUNNER.format(missing=missing), *arguments],
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def run(self, *arguments: str, missing: bool = False) -> tuple[int, str]:
        return finished(self.start(*arguments, missing=missing))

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


def test_only_the_part_that_failed_runs_again_and_the_table_says_so(checkout: Checkout) -> None:
    checkout.script("mutants", "false")
    assert checkout.run("gate")[0] == checkout.run("status")[0] == 1
    checkout.script("mutants", "true")
    status, output = checkout.run("gate")
    assert status == 0
    assert checkout.ran == ["mutants"]
    assert "mutants passed begun 2 times with these inputs, failed 1\n" in output
    checkout.commit()
    assert "The gate has passed " in checkout.run("status")[1]


def test_a_change_runs_the_parts_that_depend_on_it_and_no_other(checkout: Checkout) -> None:
    assert checkout.run("gate")[0] == 0
    assert sorted(checkout.ran) == sorted(_NAMES)

    checkout.write("CHANGELOG.md", "A typo is mended.")
    checkout.write("docs/gitops.md", "Other prose.\n```sh\nfirst\n```\n")
    assert checkout.run("gate")[0] == 0
    assert checkout.ran == ["store-results", "manual"]

    checkout.write("docs/gitops.md", "Other prose.\n```sh\nsecond\n```\n")
    checkout.run("gate")
    assert checkout.ran == ["cluster-life", "store-results", "manual"]

    checkout.write("gpustack_delivery/node/plugin.py", "second")
    assert checkout.run("status")[0] == 1
    checkout.run("gate")
    assert set(_NAMES) - set(checkout.ran) == {"workflows", "go-edits", "go-reports", "promises"}


def test_an_earlier_result_counts_again_unless_its_output_was_replaced(checkout: Checkout) -> None:
    for content in "first", "second", "first":
        checkout.write("gpustack_delivery/node/plugin.py", content)
        assert checkout.run("gate", "mutants", "figures")[0] == 0
    assert checkout.ran == ["figures"]


def test_nothing_is_stored_in_the_manual_until_its_sources_have_passed(checkout: Checkout) -> None:
    checkout.script("kind-waits", "false")
    checkout.script("store-results", "echo new >docs/report.json")
    status, output = checkout.run("gate", "store-results", "manual")
    assert status == 1
    assert "\nstore-results not run needs kind-waits\n" in output
    checkout.script("kind-waits", "true")
    assert checkout.run("gate", "store-results", "manual")[0] == 0
    assert checkout.ran == ["kind-waits", "store-results", "manual"]


def test_a_killed_gate_resumes_with_the_part_that_was_running(checkout: Checkout) -> None:
    """The next `make gate` waits for the orphaned make target to end, and then repeats it."""
    checkout.script("kind-waits", _CLEANS_UP.format(python=sys.executable))
    killed = checkout.start("gate", "store-results")
    eventually((checkout.work / "began").exists, "the part begins")
    killed.kill()
    checkout.script("kind-waits", "true")
    resumed = checkout.start("gate", "store-results")
    assert resumed.stdout.readline().startswith("Waiting for another gate")
    os.killpg(killed.pid, signal.SIGKILL)
    finished(killed)
    status, output = finished(resumed)
    assert status == 0
    assert checkout.ran == ["kind-waits", "kind-prefetch", "kind-worker", "store-results"]
    assert "kind-waits passed begun 2 times with these inputs, failed 0\n" in output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_gate_resumes_with_the_interrupted_part(
    checkout: Checkout, number: signal.Signals
) -> None:
    checkout.script("spec", _CLEANS_UP.format(python=sys.executable))
    process = checkout.start("gate")
    eventually((checkout.work / "began").exists, "the part begins")
    (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
    status, output = finished(process)
    assert status == 130
    eventually((checkout.work / "cleaned").exists, "the part cleans up")
    assert "\nquick passed\nspec not run interrupted\nslow not run\n" in output
    checkout.script("spec", "true")
    assert checkout.run("gate")[0] == 0
    assert sorted(checkout.ran) == sorted(_NAMES[_NAMES.index("spec") :])


def test_the_gate_goes_on_beside_a_part_that_waits(checkout: Checkout) -> None:
    """Other checks run while `cluster-life` is in the background, but the benchmarks wait for it.

    Its output and its failure are still reported.
    """
    last = _NAMES[_NAMES.index("figures") - 1]
    script = f"until grep -q {last} work/ran; do sleep 0.05; done; echo ends | tee -a work/ran"
    checkout.script("cluster-life", f"{script}; false")
    status, output = checkout.run("gate")
    assert status == 1
    assert checkout.ran.index("ends") < checkout.ran.index("figures")
    assert "\n==== make cluster-life\nends\n" in output
    assert "\ncluster-life FAILED\n" in output
    assert "\nends\n" in (checkout.folder / ".gate" / "cluster-life.log").read_text()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interruption_reaches_the_background(checkout: Checkout, number) -> None:
    checkout.script("cluster-life", _CLEANS_UP.format(python=sys.executable))
    process = checkout.start("gate")
    eventually((checkout.work / "began").exists, "the part begins")
    (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
    status, output = finished(process)
    eventually((checkout.work / "cleaned").exists, "the part cleans up")
    assert status == 130
    assert "figures" not in checkout.ran
    assert "\ncluster-life not run interrupted\n" in output


def test_what_could_not_run_is_never_shown_as_passed(checkout: Checkout) -> None:
    checkout.script("slow", f"{_PYTEST} -k 'runs or skips'")
    checkout.script("cluster-oldest", f"{_PYTEST} -k 'not never'")
    checkout.script("cluster-life", f"{_PYTEST} -k skips")
    status, output = checkout.run("gate", missing=True)
    assert status == 1
    assert "\nslow passed in part 1 not run: needs a cluster\n" in output
    assert "\ncluster-oldest not run needs a cluster; needs root\n" in output
    assert "\ncluster-life not run needs a cluster\n" in output
    assert "\nsoak-full not run needs kernel-mounts\n" in output
    assert "soak-full" not in checkout.ran


def test_a_part_with_skipped_tests_runs_again_once_they_might_run(checkout: Checkout) -> None:
    checkout.script("slow", f"{_PYTEST} -k 'runs or as_root'")
    checkout.script("cluster-life", f"{_PYTEST} -k 'runs or skips'")
    checkout.run("gate", missing=True)
    checkout.run("gate", missing=True)
    assert {"slow", "cluster-life"} & set(checkout.ran) == {"cluster-life"}
    checkout.script("slow", "true")
    assert (checkout.run("gate")[0], checkout.ran[0]) == (0, "workflows")
    assert "slow" in checkout.ran
    assert checkout.run("status")[1].endswith("Some tests did not run in: cluster-life.\n")


def test_a_part_does_not_run_again_for_tests_that_can_never_run(checkout: Checkout) -> None:
    checkout.script("conformance", f"{_PYTEST} -k 'runs or never'")
    assert "\nconformance passed in part " in checkout.run("gate", "conformance")[1]
    assert checkout.run("gate", "conformance")[0] == 0
    assert checkout.ran == []


def test_a_daemon_that_a_part_has_left_does_not_hold_up_the_next_gate(checkout: Checkout) -> None:
    checkout.script("user", "sleep 600 >/dev/null 2>&1 &")
    first = checkout.start("gate", "user")
    try:
        assert finished(first)[0] == 0
        with (checkout.folder / ".gate/lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.killpg(first.pid, signal.SIGKILL)


def test_the_callers_environment_cannot_make_a_part_pass(checkout: Checkout) -> None:
    checkout.environment |= {"MAKEFLAGS": "i", "PYTEST_ADDOPTS": "--co", "CLUSTER_NAME": "mine"}
    checkout.script("check", "false")
    checkout.script("quick", '[ "$PYTEST_ADDOPTS$CLUSTER_NAME" ]')
    assert "\ncheck FAILED\nquick FAILED\n" in checkout.run("gate", "check", "quick")[1]


def test_a_result_does_not_count_if_the_inputs_changed_meanwhile(checkout: Checkout) -> None:
    checkout.script("spec", "touch new-file")
    assert checkout.run("gate", "spec")[0] == 1
    (checkout.folder / "new-file").unlink()
    assert "It will run: spec.\n" in checkout.run("status", "spec")[1]
