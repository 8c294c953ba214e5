"""`python -m conformance.go.prove`: check the suite's verdicts on the Go plugin and worker.

Each program as it is meets every level that it claims, and no rule fails for an edit of
variants.toml. For an edit of faults.toml, the rule that the edit names has to fail. An edit reaches
the compiler as an overlay, so the sources stay as they are.
"""

from __future__ import annotations

import contextlib
import io
import json
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from emulator.terminal import Parser
from spec_tests import rule_sources
from spec_tests.levels import level_of
from spec_tests.report.results import STOPPED
from spec_tests.report.summary import NOT_TRIED, obstacles, unmet

FOLDER: Final = Path(__file__).resolve().parent
PROGRAMS: Final = ("plugin", "worker")
_ROOT: Final = FOLDER.parents[1]
Edit = Mapping[str, str]
"""The `rule` to test, and the text `old` in a `file` that is replaced by `new`."""


def main() -> int:
    """Check the named programs, faults and variants, or all; return 1 if a verdict is wrong."""
    faults, variants = edits("faults"), edits("variants")
    known = [*PROGRAMS, *faults, *variants]
    parser = Parser(prog="python -m conformance.go.prove", description=main.__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all of them")
    names = parser.parse_args().names or known
    if unknown := sorted(set(names) - set(known)):
        parser.error(f"there is no {unknown[0]!r}: there are {', '.join(known)}")
    _go("mod", "download")  # After its first test, this process is in a private network namespace.
    wrong = 0
    for name in names:
        report = _run(name, faults.get(name) or variants.get(name))
        rules = [rule for rule in report["rules"] if rule["verdict"] not in NOT_TRIED]
        open_levels = unmet(report["levels"]) if name in PROGRAMS else []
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


def edits(kind: str) -> dict[str, Edit]:
    """Return the `faults` or the `variants`, by name."""
    return tomllib.loads((FOLDER / f"{kind}.toml").read_text("utf-8"))


def edited(edit: Edit) -> str:
    """Return a source file with an edit. Raises ValueError if that no longer fits."""
    text = (FOLDER / edit["file"]).read_text("utf-8")
    if text.count(edit["old"]) != 1:
        raise ValueError(f"{edit['file']} must have this exactly once: {edit['old']}")
    return text.replace(edit["old"], edit["new"])


def install(folder: Path, name: str, edit: Edit | None) -> Path:
    """Build the program that a run is about in an empty folder, and return its manifest there."""
    program, flags = name, []
    if edit:
        program = "plugin" if level_of(edit["rule"]) == "core" else "worker"
        source, overlay = folder / "edited.go", folder / "overlay.json"
        source.write_text(edited(edit), "utf-8")
        overlay.write_text(json.dumps({"Replace": {edit["file"]: str(source)}}), "utf-8")
        flags = ["-overlay", str(overlay)]
    _go("build", *flags, "-o", str(folder / "bin" / program), f"./{program}")
    shutil.copytree(FOLDER / program, folder / program, ignore=shutil.ignore_patterns("*.go"))
    return Path(shutil.copy(FOLDER / f"{program}.toml", folder))


def _run(name: str, edit: Edit | None) -> dict[str, Any]:
    """Test an edited program by the edit's rule, or an unedited one by all; return the report."""
    with tempfile.TemporaryDirectory(prefix="go-example-") as temporary:
        folder = Path(temporary)
        manifest = install(folder, name, edit)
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


def _go(*arguments: str) -> None:
    go = shutil.which("go") or sys.exit("There is no go in PATH: install Go to build the example.")
    if subprocess.run([go, *arguments], cwd=FOLDER, check=False).returncode:  # noqa: S603 - ours
        sys.exit(f"go {arguments[0]} has failed in {FOLDER}.")


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
