"""Copies the conformance reports and benchmark results of `make gate` into docs/.

Run it as `python -m tests.gate.storing`. The figures need a machine that nobody else uses, so they
are often made at another time than the reports. Each is stored as soon as its parts have passed.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Mapping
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
from tests.gate.results import Result, output_folder
from tests.gate.runner import say

_DOCS: Final = Path("docs")


def main() -> None:
    """Copy the gate's conformance reports and performance figures to docs/, if they have passed.

    Nothing is copied for a version that is already released.
    """
    snapshot = Snapshot()
    parts = [BY_NAME[name] for name in BY_NAME["store-results"].after]
    found = {part.name: results.load(part, snapshot.hash_of(part)) for part in parts}
    left = [name for name, result in found.items() if not result.passed]
    advice = f"run `make gate PARTS='{' '.join(left)}'`"
    has_figures = "figures" not in left
    # The reports are shown together, so a new one must not stand beside an older one.
    has_reports = all(name == "figures" for name in left)
    if not has_figures and not has_reports:
        sys.exit(f"nothing was stored: first {advice}")
    if SUITE_VERSION == LATEST_VERSION:
        say(f"Nothing was stored, because {SUITE_VERSION} is released and keeps its own results.")
        return
    if has_reports:
        _store_reports(found)
    else:
        say(f"Only the figures were stored. For the reports, {advice}.")
    if has_figures:
        shutil.copy(output_folder(BY_NAME["figures"]) / "performance.json", _DOCS)
    else:
        say(f"Only the reports were stored. For the figures, {advice}.")


def _store_reports(found: Mapping[str, Result]) -> None:
    """Merge the reports of the runs on kind, and copy all four reports to docs/."""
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
        "go-plugin": output_folder(BY_NAME["go-reports"]) / "go-plugin",
        "go-worker": output_folder(BY_NAME["go-reports"]) / "go-worker",
    }
    for name, folder in reports.items():
        shutil.copyfile(folder / "report.json", _DOCS / submitted.FOLDER / f"{name}.json")


if __name__ == "__main__":
    main()
