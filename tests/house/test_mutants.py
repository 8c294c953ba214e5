"""Every rule is broken by a mutant, so that `make mutants` can show that its tests can fail."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter

from spec_tests.registry import load
from tests.house.tree import ROOT
from tests.mutants import MUTANTS
from tests.mutants.seams import Mutant


def test_every_rule_has_a_mutant() -> None:
    """The mutants name all rules, and only rules that exist."""
    assert {rule for mutant in MUTANTS.values() for rule in mutant.rules} == load().rules.keys()


def test_mutant_names_are_unique() -> None:
    """Names are unique over all modules: of two the later would be the only one to run."""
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
    """A rename that breaks one shows here, and not only in the long run of all of them."""
    code = (
        "import pytest, tests.mutants\n"
        "for mutant in tests.mutants.MUTANTS.values():\n"
        "    with pytest.MonkeyPatch.context() as patch: mutant.apply(patch)"
    )
    done = subprocess.run(  # noqa: S603 - our own code
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
