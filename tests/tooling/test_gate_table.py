"""The tables of the gate and the longer checks keep to their limits, and lose no check."""

import re
import shlex

from tests.cluster.releases import LATEST_VERSION
from tests.gate import parts
from tests.gate.parts import GATE, PERIODIC, RELEASE_CHECKS
from tests.gate.runner import command_of
from tests.repository.tree import ROOT
from tests.slow import SLOW
from tools import measure

MAKEFILE = (ROOT / "Makefile").read_text("utf-8")
TARGETS = set(re.findall(r"(?m)^([a-z][a-z0-9-]*):", MAKEFILE))
CHECKS = (*GATE, *RELEASE_CHECKS, *PERIODIC)
_NO_CHECKS = {
    *("help", "setup", "clean", "demo", "cluster", "bench", "bench-scale", "release", "publish"),
    *("docs", "site", "stubs", "kubernetes-schema", "lock"),
}
_WITHIN_OTHER_CHECKS = {
    *("changed", "test", "gate", "periodic", "unit", "emulator", "cluster-test", "go-example"),
    *("coverage-spec", "coverage-quick", "coverage-slow", "coverage-report", "kind", "soak"),
    "release-checks",
}


def test_the_gates_budgets_fit_into_two_hours():
    assert parts.SETUP_MINUTES + sum(part.minutes for part in GATE) <= parts.GATE_MINUTES == 120


def test_every_check_has_a_budget_and_none_is_too_long():
    for part in CHECKS:
        assert 0 < part.minutes <= 100, part.name


def test_no_two_checks_have_one_name():
    names = [part.name for part in CHECKS]
    assert len(names) == len(set(names))


def test_the_gate_runs_all_that_ci_does():
    (more,) = re.findall(r'(?m)^make test THEN="(.*)"$', (ROOT / ".ci/run").read_text("utf-8"))
    commands = {f"make {target}" for target in (*parts.TEST, *more.split())}
    assert commands <= set(map(command_of, GATE))


def test_the_previous_release_is_the_changelogs_newest_or_the_one_before():
    """Otherwise the stored results of an older release would count for ever."""
    versions = re.findall(r"(?m)^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text("utf-8"))
    assert LATEST_VERSION in versions[:2], "do the last step of docs/releasing.md"


def test_the_tables_run_every_check_of_the_makefile():
    words = [word for part in CHECKS for word in shlex.split(command_of(part))[1:]]
    run = {word for word in words if "=" not in word}
    assert run == TARGETS - _NO_CHECKS - _WITHIN_OTHER_CHECKS


def test_every_piece_of_the_figures_for_a_small_machine_is_periodic_and_names_its_programs():
    needs = {part.name: set(part.needs) for part in PERIODIC}
    for name, piece in measure.PIECES.items():
        assert piece.on_a_large_machine or set(piece.programs) <= needs[f"figures-{name}"]


def test_some_target_runs_each_folder_of_tests():
    folders = {file.relative_to(ROOT).parts[1] for file in ROOT.glob("tests/**/test_*.py")}
    assert folders <= set(re.findall(r"tests/(\w+)", MAKEFILE))


def test_the_list_of_slow_tests_names_only_files_that_exist():
    assert [each for each in SLOW if not any(ROOT.glob(f"{each.partition('::')[0]}*"))] == []


def test_every_target_is_described_in_make_help_or_in_the_manual():
    in_help = set(re.findall(r"(?m)^([a-z-]+):.*## ", MAKEFILE))
    page = (ROOT / "docs/testing.md").read_text("utf-8")
    first_cells = re.findall(r"(?m)^\| (.*?) \|", page.partition("## Other targets")[2])
    assert TARGETS - in_help <= set(re.findall(r"`([a-z0-9-]+)`", " ".join(first_cells)))
    assert len(in_help) <= 17
