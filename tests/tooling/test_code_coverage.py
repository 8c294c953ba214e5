"""`make coverage` measures subprocesses, and checks minimum coverage and cited rules."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.code_coverage import citations
from tests.code_coverage.__main__ import EXPECTED
from tests.repository.tree import ROOT

_PRODUCT: Final = """
def first():
    "Rules: NS-GC-01, NS-GC-02."
    return 1

def second():
    "Rule: NS-GC-02."
    return 2

def in_a_child():
    return 3
"""
_SPECIFICATION: Final = """
import pytest
from gpustack_delivery import toy

@pytest.mark.rule("NS-GC-01")
def test_first():
    assert toy.first() == 1

@pytest.mark.rule("NS-GC-02")
def test_second():
    assert toy.second() == 2
"""
_QUICK: Final = """
import subprocess, sys

def test_child(tmp_path):
    program = "import os; from gpustack_delivery import toy; os._exit(toy.in_a_child())"
    assert subprocess.run([sys.executable, "-c", program]).returncode == 3
"""
_MAKEFILE: Final = """
include real.mk
RUN := $(PYTEST) -o markers=rule -p tests.code_coverage.contexts
spec: ; $(RUN) test_spec.py
quick: ; $(RUN) test_quick.py
slow: ; true
"""


def make(folder: Path, target: str) -> subprocess.CompletedProcess[str]:
    """Run a make target with this Python, isolated from this test run's own coverage."""
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
    command = ["make", target, "READY=", f"BIN={Path(sys.executable).parent}"]
    return subprocess.run(  # noqa: S603 - our own words
        command, cwd=folder, env=variables, capture_output=True, text=True, check=False
    )


@pytest.mark.slow
def test_make_coverage_checks_a_small_sample_product(tmp_path: Path) -> None:
    """`make coverage` reports low coverage, unexecuted rule citations and outdated measurements."""
    files = {
        "gpustack_delivery/__init__.py": "",
        "gpustack_delivery/toy.py": _PRODUCT,
        "test_spec.py": _SPECIFICATION,
        "test_quick.py": _QUICK,
        "Makefile": _MAKEFILE,
        EXPECTED: "exceptions = []\nfloors = {specification = 90, all-tests = 100}",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    shutil.copy(ROOT / "Makefile", tmp_path / "real.mk")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)

    measured = make(tmp_path, "coverage")
    assert measured.returncode != 0
    assert "specification: 83.3%" in measured.stdout, measured.stdout + measured.stderr
    assert "all-tests: 100.0%" in measured.stdout
    assert "citations: 2 of 3 are reached" in measured.stdout
    assert "specification: below the floor" in measured.stderr
    assert "NS-GC-02 toy.py:first: no test of the rule executes it" in measured.stderr

    (tmp_path / EXPECTED).write_text(
        "floors = {specification = 83, all-tests = 100}\n"
        'exceptions = [{reason = "Why.", citations = ["NS-GC-02 toy.py:first"]}]'
    )
    assert make(tmp_path, "coverage-report").returncode == 0

    (tmp_path / "gpustack_delivery/toy.py").write_text(_PRODUCT + "CHANGED = True\n")
    assert "run make coverage-spec" in make(tmp_path, "coverage-report").stderr


@pytest.mark.parametrize(
    ("found", "entry", "problem"),
    [
        ({"cited": False}, {"reason": "Why."}, ""),
        ({"cited": False}, {}, "needs a reason"),
        ({"cited": True}, {"reason": "Why."}, "execute it now"),
        ({"cited": True}, {"reason": "Why.", "depends-on-timing": True}, ""),
        ({}, {"reason": "Why.", "depends-on-timing": True}, "no such citation"),
    ],
)
def test_a_coverage_exemption_must_be_needed_and_have_a_reason(found, entry, problem) -> None:
    """An exemption is an error if it has no reason, or if its code is gone or is now executed.

    Executed code is tolerated if the exemption has `depends-on-timing`.
    """
    problems = list(citations.problems(found, [{"citations": ["cited"], **entry}]))
    assert len(problems) == bool(problem)
    assert problem in "".join(problems)
