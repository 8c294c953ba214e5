"""Tests the patches that inject faults into the Go example, and how they are built."""

import json
from pathlib import Path

import pytest

from conformance.go import prove
from spec_tests import rule_sources
from spec_tests.levels import level_of
from spec_tests.targets.manifest import load
from tests.repository.tree import ROOT


def test_every_patch_of_the_go_example_still_applies() -> None:
    """Each patch changes the Go source and names a tested rule. This check needs no Go build."""
    faults = prove.edits("faults")
    variants = prove.edits("variants")
    assert faults.keys().isdisjoint([*variants, *prove.PROGRAMS])
    claimed = {
        level for name in prove.PROGRAMS for level in load(prove.FOLDER / f"{name}.toml").levels
    }
    assert {level_of(edit["rule"]) for edit in faults.values()} == claimed
    for name, edit in (faults | variants).items():
        assert edit["rule"] in rule_sources.tests(ROOT), name
        for file, text in prove.edited(edit).items():
            assert text != (prove.FOLDER / file).read_text("utf-8"), name


def test_the_variants_of_the_go_example_apply_together() -> None:
    files = {edit["file"] for edit in prove.edits("variants").values()}
    assert prove.with_all_variants().keys() >= files


@pytest.mark.parametrize(
    ("fault", "program"), [("quotes-a-signed-url", "plugin"), ("a-star-stops-at-a-slash", "worker")]
)
def test_a_fault_is_built_only_into_the_program_that_its_rule_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, program: str
) -> None:
    """For a deliberate bug in a shared Go package, only the plugin or only the worker is built."""
    calls: list[tuple[str, ...]] = []
    monkeypatch.setattr(prove, "_go", lambda *arguments: calls.append(arguments))
    edit = prove.edits("faults")[fault]
    manifest = load(prove.install(tmp_path, prove.program_of(edit), prove.edited(edit)))
    ((*_, overlay, _, binary, package),) = calls
    ((command, *_),) = manifest.commands.values()
    assert Path(binary) == manifest.folder / command
    assert package == f"./{program}"
    replaced = json.loads(Path(overlay).read_text("utf-8"))["Replace"]
    assert Path(replaced[edit["file"]]).read_text("utf-8") == prove.edited(edit)[edit["file"]]
