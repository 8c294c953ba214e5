"""Checks the suite's verdicts on an example implementation, and on edited copies of it.

The example as it is meets every level that it claims, and no rule fails for an edit of its
variants.toml. For an edit of its faults.toml, the rule that the edit names has to fail.
"""

from __future__ import annotations

import contextlib
import io
import json
import sys
import tempfile
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from emulator.terminal import Parser
from spec_tests import rule_sources
from spec_tests.report.results import STOPPED
from spec_tests.report.summary import NOT_TRIED, obstacles, unmet

_ROOT: Final = Path(__file__).resolve().parent.parent
Edit = Mapping[str, str]
"""The `rule` to test, and the text `old` in a `file` that is replaced by `new`."""


@dataclass(frozen=True, slots=True)
class Example:
    """An example implementation.

    Attributes:
        module: what `python -m` runs to check it.
        folder: where its sources, faults.toml and variants.toml are.
        originals: the names of the runs without an edit.
        install: given an empty folder, a run's name and its edit, puts the programs into the
            folder and returns their manifest.
    """

    module: str
    folder: Path
    originals: tuple[str, ...]
    install: Callable[[Path, str, Edit | None], Path]

    def edits(self, kind: str) -> dict[str, Edit]:
        """Return the `faults` or the `variants`, by name."""
        return tomllib.loads((self.folder / f"{kind}.toml").read_text("utf-8"))

    def edited(self, edit: Edit) -> str:
        """Return a source file with an edit. Raises ValueError if that no longer fits."""
        text = (self.folder / edit["file"]).read_text("utf-8")
        if text.count(edit["old"]) != 1:
            raise ValueError(f"{edit['file']} must have this exactly once: {edit['old']}")
        return text.replace(edit["old"], edit["new"])


def main(example: Example) -> int:
    """Check the named faults and variants, or all; return 1 if a verdict is wrong."""
    faults, variants = example.edits("faults"), example.edits("variants")
    known = [*example.originals, *faults, *variants]
    parser = Parser(prog=f"python -m {example.module}", description=main.__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all of them")
    names = parser.parse_args().names or known
    if unknown := sorted(set(names) - set(known)):
        parser.error(f"there is no {unknown[0]!r}: there are {', '.join(known)}")
    wrong = 0
    for name in names:
        report = _run(example, name, faults.get(name) or variants.get(name))
        rules = [rule for rule in report["rules"] if rule["verdict"] not in NOT_TRIED]
        open_levels = unmet(report["levels"]) if name in example.originals else []
        right = {"failed"} if name in faults else {"passed", "passed-in-part"}
        untrue = [rule for rule in rules if rule["verdict"] not in right]
        wrong += bool(untrue or not rules or open_levels)
        for level in open_levels:
            _say(f"{name}: the level {level} is claimed and not met")
            _say("\n".join(obstacles(report["rules"], [level])))
        _say(f"{name}: {len(rules) - len(untrue)} of {len(rules)} verdicts are right")
        for rule in rules if name in faults else untrue:
            seen = [test["reason"] for test in rule["tests"] if "evidence" in test]
            _say(f"    {rule['id']} {rule['verdict']}: {''.join(seen[:1])}")
    return int(wrong > 0)


def _run(example: Example, name: str, edit: Edit | None) -> dict[str, Any]:
    """Test an edited copy by the edit's rule, or the original by all; return the report."""
    with tempfile.TemporaryDirectory(prefix="promises-") as temporary:
        folder = Path(temporary)
        manifest = example.install(folder, name, edit)
        argv = ["--target=processes", "--manifest", str(manifest), "--no-trial"]
        argv += ["--spec-report", temporary, "-p", "no:cacheprovider"]
        if edit:
            files = rule_sources.tests(_ROOT)[edit["rule"]]
            argv += ["--rule", edit["rule"], "-x", *(str(_ROOT / file) for file in files)]
        else:
            argv += ["-n2", "--dist=worksteal", str(_ROOT / "spec_tests")]
        with contextlib.redirect_stdout(io.StringIO()) as output:
            if pytest.main(argv) == STOPPED:
                sys.exit(STOPPED)
        if not (folder / "report.json").exists():
            sys.exit(output.getvalue())
        report: dict[str, Any] = json.loads((folder / "report.json").read_text("utf-8"))
    return report


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
