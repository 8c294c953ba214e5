"""The runner of `make test` and `make gate`, in a repository whose targets take no time."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from spec_tests.waiting import eventually
from tests.gate.parts import GATE, TEST
from tests.house.tree import ROOT
from tests.slow import SLOW

pytestmark = pytest.mark.needs("git")

_RUNNER = """
import sys, tests.gate.__main__ as gate
gate.missing = gate.omissions.missing = lambda needs: {missing} and needs
sys.exit(gate.main())
"""
_MAKEFILE = "%:\n\t@echo $@ >>work/ran; [ ! -e work/$@ ] || . work/$@\n"
_TESTS = """
import pytest
def test_runs(): assert True
@pytest.mark.skip(reason="needs a cluster")
def test_skips(): assert False
@pytest.mark.skip(reason="needs root")
def test_as_root(): assert False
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
    """A repository in which each target notes that it ran, and then runs its script, if any."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.work = folder, folder / "work"
        self.work.mkdir()
        self.environment = os.environ | {"PYTHONPATH": str(ROOT), "MAKEFLAGS": ""}
        (self.work / "test_some.py").write_text(_TESTS)
        (folder / "Makefile").write_text(_MAKEFILE)
        (folder / ".gitignore").write_text("work/\n.gate/\n")
        self._git("init")
        self.commit()

    def _git(self, *arguments: str) -> None:
        command = ["git", "-c", "user.name=t", "-c", "user.email=t@example.com", *arguments]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)  # noqa: S603 - fixed words

    def commit(self) -> None:
        self._git("add", ".")
        self._git("commit", "--allow-empty", "--no-gpg-sign", "-m", "next")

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
    """Return the exit status, and the output without times and padding."""
    output, _ = process.communicate()
    return process.returncode, re.sub(" +", " ", re.sub(r" +\d+:\d\d", "", output))


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def test_every_part_is_a_target() -> None:
    targets = re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {part.target for part in GATE} <= set(targets)


def test_some_target_runs_each_folder_of_tests() -> None:
    folders = {file.relative_to(ROOT).parts[1] for file in ROOT.glob("tests/**/test_*.py")}
    assert folders <= set(re.findall(r"tests/(\w+)", (ROOT / "Makefile").read_text()))


def test_the_list_of_slow_tests_names_only_files_that_exist() -> None:
    assert [each for each in SLOW if not any(ROOT.glob(f"{each.partition('::')[0]}*"))] == []


def test_make_test_goes_on_after_a_failure_and_names_what_it_left(checkout: Checkout) -> None:
    checkout.script("check", "false")
    status, output = checkout.run("test", "slow")
    assert (status, checkout.ran) == (1, [*(part.target for part in TEST), "slow"])
    assert "\ncheck FAILED\nquick passed\n" in output
    assert "Left to `make gate`: cluster-newest, cluster-oldest, " in output


def test_the_gate_resumes_on_the_same_commit_only(checkout: Checkout) -> None:
    checkout.script("mutants", "false")
    assert checkout.run("gate")[0] == checkout.run("status")[0] == 1
    checkout.script("mutants", "true")
    status, output = checkout.run("gate")
    assert (status, checkout.ran) == (0, ["mutants"])
    assert "mutants passed earlier failures on this commit: 1\n" in output
    assert "The gate has passed on " in checkout.run("status")[1]
    checkout.commit()
    assert "The gate has NOT passed on " in checkout.run("status")[1]
    assert (checkout.run("gate")[0], len(checkout.ran)) == (0, len(GATE))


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
    assert "\nquick passed\nspec not run interrupted\nuser not run\n" in output
    checkout.script("spec", "true")
    assert checkout.run("gate")[0] == 0
    assert sorted(checkout.ran) == sorted(part.target for part in GATE[2:])


def test_the_gate_goes_on_beside_a_part_that_waits(checkout: Checkout) -> None:
    """The benchmark starts only after it, and its output and failure are not lost."""
    last = [part.target for part in GATE if not part.alone][-1]
    script = f"until grep -q {last} work/ran; do sleep 0.05; done; echo ends | tee -a work/ran"
    checkout.script("cluster-life", f"{script}; false")
    status, output = checkout.run("gate")
    assert (status, checkout.ran[-3:]) == (1, ["ends", "bench-faults", "bench-far"])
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
    assert (status, "bench-far" in checkout.ran) == (130, False)
    assert "\ncluster-life not run interrupted\n" in output


def test_what_could_not_run_is_never_shown_as_passed(checkout: Checkout) -> None:
    checkout.script("slow", f"{_PYTEST} -k 'runs or skips'")
    checkout.script("cluster-oldest", _PYTEST)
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
    assert (checkout.run("gate")[0], checkout.ran[0]) == (0, "slow")
    assert checkout.run("status")[1].endswith(", but some tests did not run in: cluster-life.\n")


def test_the_callers_environment_cannot_make_a_part_pass(checkout: Checkout) -> None:
    checkout.environment |= {"MAKEFLAGS": "i", "PYTEST_ADDOPTS": "--co", "CLUSTER_NAME": "mine"}
    checkout.script("check", "false")
    checkout.script("quick", '[ "$PYTEST_ADDOPTS$CLUSTER_NAME" ]')
    assert "\ncheck FAILED\nquick FAILED\n" in checkout.run("gate")[1]


def test_results_of_changed_files_do_not_count_for_the_commit(checkout: Checkout) -> None:
    checkout.script("spec", "touch new-file")
    assert checkout.run("gate")[0] == 1
    (checkout.folder / "new-file").unlink()
    assert "`make gate` will run: spec, user, " in checkout.run("status")[1]
