"""Copies the conformance reports and benchmark results of `make gate` into docs/.

Run it as `python -m tests.gate.storing`.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Final

from spec_tests.registry import load
from spec_tests.report import submitted
from spec_tests.report.merging import merge
from spec_tests.report.origin import SUITE_VERSION
from tests.cluster.releases import LATEST_VERSION
from tests.gate import results
from tests.gate.inputs import Snapshot
from tests.gate.parts import BY_NAME, KIND
from tests.gate.results import output_folder
from tests.gate.runner import say

_DOCS: Final = Path("docs")


def main() -> None:
    """Merge the kind runs' reports and copy all results to docs/, unless already released."""
    snapshot = Snapshot()
    parts = [BY_NAME[name] for name in BY_NAME["store-results"].after]
    found = {part.name: results.load(part, snapshot.hash_of(part)) for part in parts}
    if left := [name for name, result in found.items() if not result.passed]:
        sys.exit(f"nothing was stored: first run `make gate PARTS='{' '.join(left)}'`")
    if SUITE_VERSION == LATEST_VERSION:
        say(f"Nothing was stored, because {SUITE_VERSION} is released and keeps its own results.")
        return
    on_kind = results.FOLDER / "kind-report"
    merge(
        [output_folder(part) for part in KIND],
        on_kind,
        load(),
        repeated=[part.name for part in KIND if found[part.name].starts > 1],
        # The parts had the same inputs, even if a commit to the manual lies between them.
        any_commit=True,
    )
    reports = {
        "gpustack-delivery": output_folder(BY_NAME["conformance"]),
        "gpustack-delivery-cluster": on_kind,
        "go-plugin": output_folder(BY_NAME["go-example"]) / "go-plugin",
        "go-worker": output_folder(BY_NAME["go-example"]) / "go-worker",
    }
    for name, folder in reports.items():
        shutil.copyfile(folder / "report.json", _DOCS / submitted.FOLDER / f"{name}.json")
    shutil.copy(output_folder(BY_NAME["figures"]) / "performance.json", _DOCS)


if __name__ == "__main__":
    main()
