"""`python -m conformance.go.prove`: check the suite's verdicts on the Go plugin and worker.

Each program meets every level that it claims, as it is and with all variants together. The rule
that an edit names has to pass for variants.toml, and to fail for faults.toml. An edit reaches the
compiler as an overlay, so the sources stay as they are. The reports of the unedited programs are
kept in build/spec-report.
"""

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
from spec_tests.levels import level_of, requires
from spec_tests.report.results import STOPPED
from spec_tests.report.summary import unmet

FOLDER: Final = Path(__file__).resolve().parent
PROGRAMS: Final = ("plugin", "worker")
TOGETHER: Final = {f"{program}-with-all-variants": program for program in PROGRAMS}
_ROOT: Final = FOLDER.parents[1]
_REPORTS: Final = _ROOT / "build" / "spec-report"
_FAILED: Final = ("failed",)
_PASSED: Final = ("passed", "passed-in-part")
Edit = Mapping[str, Any]
"""The `rule` to test, and the text `old` in a `file` that is replaced by `new`.

`also` lists further replacements of that form, whose file may be a manifest.
"""


def main() -> int:
    """Check the named programs, faults and variants, or all; return 1 if a verdict is wrong."""
    faults, variants = edits("faults"), edits("variants")
    known = [*PROGRAMS, *faults, *variants, *TOGETHER]
    parser = Parser(prog="python -m conformance.go.prove", description=main.__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all of them")
    parser.add_argument("--edits", action="store_true", help="check every fault and variant")
    parser.add_argument("--reports", type=Path, default=_REPORTS, help="the folder for the reports")
    options = parser.parse_args()
    if options.edits:
        options.names += [*faults, *variants, *TOGETHER]
    names = options.names or known
    if unknown := sorted(set(names) - set(known)):
        parser.error(f"there is no {unknown[0]!r}: there are {', '.join(known)}")
    _go("mod", "download")  # After its first test, this process is in a private network namespace.
    wrong = []
    for name in names:
        edit = faults.get(name) or variants.get(name)
        with tempfile.TemporaryDirectory(prefix="go-example-") as temporary:
            folder = Path(temporary)
            if edit:
                manifest = install(folder, program_of(edit), edited(edit))
                right = _verdict(manifest, name, edit) in (_FAILED if name in faults else _PASSED)
            elif name in TOGETHER:
                manifest = install(folder, TOGETHER[name], with_all_variants())
                right = _meets_its_levels(manifest, folder)
            else:
                right = _meets_its_levels(install(folder, name, {}), options.reports.absolute())
        if not right:
            wrong.append(name)
    _say(f"These {len(wrong)} are wrong: {', '.join(wrong)}" if wrong else "All are right.")
    return int(bool(wrong))


def edits(kind: str) -> dict[str, Edit]:
    """Return the edits to the Go sources in faults.toml or variants.toml, by name."""
    return tomllib.loads((FOLDER / f"{kind}.toml").read_text("utf-8"))


def edited(edit: Edit) -> dict[str, str]:
    """Return the new text of each source file that an edit changes, by file name.

    Raises ValueError unless each text to replace occurs exactly once.
    """
    files: dict[str, str] = {}
    for change in (edit, *edit.get("also", ())):
        name = change["file"]
        text = files.get(name) or (FOLDER / name).read_text("utf-8")
        if text.count(change["old"]) != 1:
            raise ValueError(f"{name} must have this exactly once: {change['old']}")
        files[name] = text.replace(change["old"], change["new"])
    return files


def with_all_variants() -> dict[str, str]:
    """Return the new text of each file once every variant has been applied to the Go sources.

    A test may pass with each variant alone, and fail with two. The manifests declare no additions,
    because a variant has to keep only the contract.
    """
    variants = [edit for edit in edits("variants").values() if not edit.get("alone")]
    changes = [change for edit in variants for change in (edit, *edit.get("also", ()))]
    first, *others = (change for change in changes if change["file"].endswith(".go"))
    others += [
        {"file": f"{program}.toml", "old": 'features = ["additions"]', "new": ""}
        for program in PROGRAMS
    ]
    return edited({**first, "also": others})


def program_of(edit: Edit) -> str:
    """Return the program with which the rule of an edit is tested."""
    return "plugin" if requires(level_of(edit["rule"]), "model-manager") else "worker"


def install(folder: Path, program: str, files: Mapping[str, str]) -> Path:
    """Build what a program's manifest needs in an empty folder, and return the manifest there.

    `files` has the text of each edited file.
    """
    manifest = folder / f"{program}.toml"
    text = files.get(manifest.name) or (FOLDER / manifest.name).read_text("utf-8")
    manifest.write_text(text, "utf-8")
    sources = {name: source for name, source in files.items() if name.endswith(".go")}
    flags = ["-overlay", str(_overlay(folder, sources))] if sources else []
    for each in PROGRAMS:
        if f'"bin/{each}"' in text:
            _go("build", *flags, "-o", str(folder / "bin" / each), f"./{each}")
            shutil.copytree(FOLDER / each, folder / each, ignore=shutil.ignore_patterns("*.go"))
    return manifest


def _overlay(folder: Path, files: Mapping[str, str]) -> Path:
    """Write edited sources, and return the file that tells the compiler of them."""
    replaced = {name: str(folder / name.replace("/", "-")) for name in files}
    for name, text in files.items():
        Path(replaced[name]).write_text(text, "utf-8")
    overlay = folder / "overlay.json"
    overlay.write_text(json.dumps({"Replace": replaced}), "utf-8")
    return overlay


def _meets_its_levels(manifest: Path, folder: Path) -> bool:
    """Run the conformance suite; return whether the program meets the levels that it claims.

    The report is kept below `folder`.
    """
    reports = folder / f"go-{manifest.stem}"
    program = Path(sys.executable).with_name("gpustack-delivery")
    command = [str(program), "conformance", manifest.name, "--report", str(reports)]
    # Ctrl-C also reaches the suite, which then needs time to stop the program.
    with (
        subprocess.Popen(command, cwd=manifest.parent) as suite,  # noqa: S603 - ours
        contextlib.suppress(KeyboardInterrupt),
    ):
        suite.wait()
    if suite.returncode == STOPPED:
        sys.exit(STOPPED)
    return suite.returncode == 0 and not unmet(_report(reports)["levels"])


def _verdict(manifest: Path, name: str, edit: Edit) -> str:
    """Run the tests of the rule that a source edit names; print and return the rule's verdict."""
    folder, files = manifest.parent, rule_sources.tests(_ROOT)[edit["rule"]]
    # The suite's trial start stays on, because a program that cannot start would fail any rule.
    argv = ["--target=processes", "--manifest", str(manifest)]
    argv += ["--spec-report", str(folder), "-p", "no:cacheprovider"]
    argv += ["--rule", edit["rule"], "-x", *(str(_ROOT / file) for file in files)]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        if pytest.main(argv) == STOPPED:
            sys.exit(STOPPED)
    if not (folder / "report.json").exists():
        sys.exit(output.getvalue() or 1)
    (rule,) = (rule for rule in _report(folder)["rules"] if rule["id"] == edit["rule"])
    _say(f"{name}: {rule['id']} {rule['verdict']}")
    for test in [test for test in rule["tests"] if "evidence" in test][:1]:
        _say(f"    {'our addition' if test.get('addition') else 'seen'}: {test['reason']}")
    return str(rule["verdict"])


def _report(folder: Path) -> Any:
    return json.loads((folder / "report.json").read_text("utf-8"))


def _go(*arguments: str) -> None:
    go = shutil.which("go") or sys.exit("There is no go in PATH: install Go to build the example.")
    if subprocess.run([go, *arguments], cwd=FOLDER, check=False).returncode:  # noqa: S603 - ours
        sys.exit(f"go {arguments[0]} has failed in {FOLDER}.")


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
