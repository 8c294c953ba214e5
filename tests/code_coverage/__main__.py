"""`python -m tests.code_coverage FOLDER SPEC OTHER ...`: check what `make coverage` has measured.

Run it in the repository's root. SPEC is the folder with the data of the specification, and each
OTHER that of further tests. The combined data is written to FOLDER.
"""

import io
import sys
import tomllib
from pathlib import Path
from typing import Final

from coverage import Coverage

from tests.code_coverage import citations

EXPECTED: Final = Path("tests/code_coverage/expected.toml")


def combine(output: Path, folders: list[Path]) -> Coverage:
    """Combine the data files of some folders into one, which `coverage html` can read too."""
    output.parent.mkdir(parents=True, exist_ok=True)
    output.unlink(missing_ok=True)
    files = [str(file) for folder in folders for file in folder.glob("data.*")]
    combined = Coverage(data_file=output)
    combined.combine(files, strict=True, keep=True)
    return combined


def main(folder: Path, spec: Path, *others: Path) -> int:
    """Print the coverage; return 1 if it is too low or a rule's tests miss code that cites it."""
    expected = tomllib.loads(EXPECTED.read_text(encoding="utf-8"))
    measured = {
        "specification": combine(folder / "specification", [spec]),
        "all-tests": combine(folder / "all-tests", [spec, *others]),
    }
    problems = []
    for name, measurement in measured.items():
        percent = measurement.report(file=io.StringIO())
        sys.stdout.write(f"{name}: {percent:.1f}% of the product's statements and branches\n")
        floor = expected["floors"].get(name)
        if floor is None:
            problems.append(f"{name}: it has no floor; set one just below this figure")
        elif percent < floor:
            advice = "test the new code, or install what the skipped tests need"
            problems.append(f"{name}: below the floor of {floor}%; {advice}")
    reached = citations.reached(Path("gpustack_delivery"), measured["specification"].get_data())
    sys.stdout.write(f"citations: {sum(reached.values())} of {len(reached)} are reached\n")
    problems.extend(citations.problems(reached, expected["exceptions"]))
    if not problems:
        return 0
    sys.stderr.write("\n".join(problems) + f"\nThe floors and the exceptions are in {EXPECTED}.\n")
    return 1


if __name__ == "__main__":
    sys.exit(main(*map(Path, sys.argv[1:])))
