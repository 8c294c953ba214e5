"""Chooses the tests that concern a change, for `make changed`."""

import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from spec_tests import rule_sources
from tests.gate.parts import Part

_MIRRORS: Final = {
    "gpustack_delivery": "tests/unit",
    "emulator": "tests/emulator",
    "chart": "tests/chart",
    "spec_tests": "tests/suite",
    "conformance": "tests/suite",
    "tests/mutants": "tests/suite",
    "tools": "tests/tooling",
    "tests/gate": "tests/tooling",
    "tests/performance": "tests/tooling",
    "tests/code_coverage": "tests/tooling",
    ".github": "tests/tooling",
}
"""For each folder, the folder of its tests, which has the same subfolders or none."""
_CONVENTIONS: Final = "tests/repository"
"""The tests of the layers and the manual, which any file can break."""
_SUITES: Final = (*_MIRRORS.values(), "tests/tenants", _CONVENTIONS)


def parts(root: Path, changed: Sequence[str]) -> list[Part]:
    """Return the checks of some changed files, which are named from the `root` of the checkout."""
    files = [Path(name) for name in changed]
    chosen = [Part("check"), _part("quick", "SUITES", _test_folders(root, files))]
    if own_tests := _own_tests(root, files):
        chosen.append(_part("unit", "UNIT", own_tests))
    if specification := _specification(root, files):
        chosen.append(_part("spec", "SPEC", specification))
    return chosen


def _part(target: str, variable: str, tests: Iterable[str]) -> Part:
    listed = shlex.quote(" ".join(sorted(tests)))
    return Part(target, make=f"--silent {target} {variable}={listed}")


def _mirrored(file: Path) -> Path:
    """Return where a file would be among its tests."""
    for subject, tests in _MIRRORS.items():
        if file.is_relative_to(subject):
            return tests / file.relative_to(subject)
    return file


def _in_a_suite(path: Path) -> bool:
    return any(map(path.is_relative_to, _SUITES))


def _test_folders(root: Path, files: Sequence[Path]) -> set[str]:
    """Return the nearest folder of tests for each file, without those that lie within another."""
    folders = {Path(_CONVENTIONS)}
    for file in filter(_in_a_suite, map(_mirrored, files)):
        folders.add(next(folder for folder in file.parents if (root / folder).is_dir()))
    return {str(folder) for folder in folders if folders.isdisjoint(folder.parents)}


def _own_tests(root: Path, files: Sequence[Path]) -> set[str]:
    """Return the changed test files and those of the changed modules, whose slow tests run too."""
    found = set()
    for file in filter(_in_a_suite, map(_mirrored, files)):
        test = file.with_name(f"test_{file.name.removeprefix('test_')}")
        if test.suffix == ".py" and (root / test).exists():
            found.add(str(test))
    return found


def _specification(root: Path, files: Sequence[Path]) -> set[str]:
    """Return the tests of the rules that the changed folders cite, and any that have changed."""
    folders = {file.parent for file in files}
    found = set()
    for rule, tests in rule_sources.marked_tests(root).items():
        citing = rule_sources.implementations(root).get(rule, ())
        is_cited = any(Path(place.path).parent in folders for place in citing)
        for test in tests:
            if is_cited or Path(test.path) in files:
                found.add(f"{test.path}::{test.function}")
    return found
