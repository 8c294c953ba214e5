"""`python -m conformance.go.prove`: check the suite's verdicts on the Go plugin and worker.

An edit reaches the compiler as an overlay, so the sources stay as they are.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from conformance.proving import Edit, Example, main
from spec_tests.levels import level_of

_HERE: Final = Path(__file__).resolve().parent


def _install(folder: Path, name: str, edit: Edit | None) -> Path:
    """Build the program that a run is about, beside a copy of its manifest and its objects."""
    program, flags = name, []
    if edit:
        program = "plugin" if level_of(edit["rule"]) == "core" else "worker"
        source, overlay = folder / "edited.go", folder / "overlay.json"
        source.write_text(EXAMPLE.edited(edit), "utf-8")
        overlay.write_text(json.dumps({"Replace": {edit["file"]: str(source)}}), "utf-8")
        flags = ["-overlay", str(overlay)]
    _go("build", *flags, "-o", str(folder / "bin" / program), f"./{program}")
    shutil.copytree(_HERE / program, folder / program, ignore=shutil.ignore_patterns("*.go"))
    return Path(shutil.copy(_HERE / f"{program}.toml", folder))


def _go(*arguments: str) -> None:
    go = shutil.which("go") or sys.exit("There is no go in PATH: install Go to build the example.")
    if subprocess.run([go, *arguments], cwd=_HERE, check=False).returncode:  # noqa: S603 - ours
        sys.exit(f"go {arguments[0]} has failed in {_HERE}.")


EXAMPLE: Final = Example("conformance.go.prove", _HERE, ("plugin", "worker"), _install)

if __name__ == "__main__":
    _go("mod", "download")  # After its first test, this process is in a private network namespace.
    sys.exit(main(EXAMPLE))
