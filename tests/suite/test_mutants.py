"""Checks that every rule has a mutant (a deliberate bug), and tests the mutant runner."""

import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

from spec_tests.registry import load
from spec_tests.waiting import eventually
from tests.mutants import MUTANTS
from tests.mutants.seams import Mutant
from tests.repository.tree import ROOT


def test_every_rule_has_a_mutant() -> None:
    broken = [mutant for mutant in MUTANTS.values() if not mutant.legal]
    assert {rule for mutant in broken for rule in mutant.rules} == load().rules.keys()


def test_mutant_names_are_unique() -> None:
    """If two mutants had the same name, only the later one would run."""
    modules = [module for name, module in sys.modules.items() if name.startswith("tests.mutants.")]
    found = Counter(
        each.name
        for module in modules
        for each in vars(module).values()
        if isinstance(each, Mutant)
    )
    assert found.keys() == MUTANTS.keys()
    assert [name for name, count in found.items() if count > 1] == []


def test_every_mutant_can_be_applied() -> None:
    """This catches a rename that breaks a mutant, without the long run of `make mutants`."""
    code = (
        "import pytest, tests.mutants, tests.soak.mutants\n"
        "for mutant in (*tests.mutants.MUTANTS.values(), *tests.soak.mutants.MUTANTS.values()):\n"
        "    with pytest.MonkeyPatch.context() as patch: mutant.apply(patch)"
    )
    done = subprocess.run(  # noqa: S603 - our own code
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


_WRONG_MUTANTS = """
import logging, os, sys, threading
from spec_tests.targets.in_process import InProcess
from tests.mutants import MUTANTS
from tests.mutants.__main__ import main
from tests.mutants.seams import Mutant

def harmless(patch): pass
def exits(patch): os._exit(0)
def hangs(patch): threading.Event().wait()
def outdated(patch):
    def world(*_):
        logging.error("a pass failed: AttributeError")
        raise AssertionError
    patch.setattr(InProcess, "world", world)

MUTANTS.update({f.__name__: Mutant(f, ("AR-RES-01",)) for f in (harmless, exits, hangs, outdated)})
sys.exit(main(sys.argv[1:]))
"""


def _run_mutants(*arguments: str) -> tuple[int, list[str]]:
    command = [sys.executable, "-c", _WRONG_MUTANTS, *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603 - our own code
    return done.returncode, [" ".join(line.split()) for line in done.stdout.splitlines()]


def test_only_a_mutant_that_fails_its_rule_counts_as_caught() -> None:
    """A mutant that has no effect, crashes or cannot be applied fails the run."""
    status, lines = _run_mutants("harmless", "exits", "outdated", "accepts-several-sources")
    assert {line.partition(":")[0] for line in lines} >= {
        "SURVIVED harmless",
        "CRASHED exits",
        "CRASHED outdated",
        "caught accepts-several-sources by AR-RES-01",
        "test",
        "seen",
    }
    assert status == 1
    assert lines[-1] == "1 of 4 were caught by the rule they break"


def test_a_mutant_that_hangs_is_stopped_and_fails_the_run() -> None:
    status, lines = _run_mutants("hangs", "--seconds=1")
    assert status == 1
    assert lines[0] == "TIMED OUT hangs: AR-RES-01: timed out after 1 s"


def test_a_mutant_that_hangs_ends_with_a_terminated_run() -> None:
    """Terminating the runner also ends a hanging mutant, which is in a process group of its own."""
    command = [sys.executable, "-c", _WRONG_MUTANTS, "hangs"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as run:  # noqa: S603 - our own code
        children = Path(f"/proc/{run.pid}/task/{run.pid}/children")

        def forks() -> list[int]:
            pids = map(int, children.read_text().split())
            return [pid for pid in pids if _leads_a_group(pid)]

        (fork,) = eventually(forks, "the fork", timeout_seconds=300, interval_seconds=0.1)
        run.terminate()
    if survives := _leads_a_group(fork):
        os.kill(fork, signal.SIGKILL)
    assert run.returncode
    assert not survives


def _leads_a_group(pid: int) -> bool:
    try:
        return os.getpgid(pid) == pid
    except ProcessLookupError:
        return False
