"""Stores the conformance reports of a release check in docs/."""

import shutil
import tempfile
from pathlib import Path
from typing import Final

from spec_tests.registry import load
from spec_tests.report import submitted
from spec_tests.report.merging import merge
from tests.gate import records
from tests.gate.parts import KIND, Part
from tests.gate.runner import output_folder, say

_REPORTS: Final = Path("docs") / submitted.FOLDER
_ON_KIND: Final = _REPORTS / "gpustack-delivery-cluster.json"


def store_reports(check: Part) -> bool:
    """Store each report that a check has left, under its folder's name; return if there was any."""
    reports = sorted(output_folder(check).glob("*/report.json"))
    folder = records.SHARES if check in KIND else _REPORTS
    for report in reports:
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(report, folder / f"{report.parent.name}.json")
    if check in KIND:
        _merge_shares()
    return bool(reports)


def _merge_shares() -> None:
    """Replace the stored report of the suite on kind, if all of its shares are there and agree."""
    shares = records.shares()
    if absent := [share.stem for share in shares if not share.exists()]:
        say(f"{_ON_KIND} stays as it is until these have passed: {', '.join(absent)}.")
        return
    with tempfile.TemporaryDirectory() as merged:
        try:
            merge(shares, Path(merged), load(), any_commit=True)
        except ValueError as error:
            say(f"{_ON_KIND} stays as it is, because {error}.")
            return
        shutil.copyfile(Path(merged, "report.json"), _ON_KIND)
    shutil.rmtree(records.SHARES)
