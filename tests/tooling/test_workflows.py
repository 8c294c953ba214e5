"""Checks the GitHub workflows and the action for mistakes that actionlint cannot find."""

import os
import re
import subprocess
from pathlib import Path
from typing import Final

import pytest
import yaml

from spec_tests.report.origin import archived_commit
from tests.repository.tree import ROOT

WORKFLOWS: Final = sorted((ROOT / ".github/workflows").glob("*.yml"))


def test_workflows_call_only_targets_and_scripts_that_exist() -> None:
    """A renamed target would otherwise fail only when a release is tagged."""
    text = "".join(file.read_text("utf-8") for file in (*WORKFLOWS, ROOT / "action.yml"))
    targets = set(re.findall(r"(?m)^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8")))
    assert {"publish", "site"} <= set(re.findall(r"run: .*\bmake ([a-z-]+)", text)) <= targets
    assert {os.access(ROOT / script, os.X_OK) for script in re.findall(r"\.ci/[\w-]+", text)} == {
        True
    }


def test_only_the_jobs_that_publish_may_write() -> None:
    writers = set()
    for file in WORKFLOWS:
        workflow = yaml.safe_load(file.read_text("utf-8"))
        assert workflow["permissions"] == {"contents": "read"}, file.name
        jobs = workflow["jobs"].items()
        writers |= {(file.stem, name) for name, job in jobs if "permissions" in job}
    assert writers == {
        ("release", "publish"),
        ("site", "deploy"),
        ("locks", "update"),
    }


def test_a_release_is_published_only_after_the_gate() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text("utf-8"))["jobs"]
    assert "gate" in jobs["publish"]["needs"]
    assert jobs["gate"]["steps"][-1]["run"].endswith(" make gate HOSTED=1")


@pytest.mark.needs("git")
def test_a_git_archive_records_its_commit(tmp_path: Path) -> None:
    """The suite finds its commit in a `git archive`, which is how GitHub unpacks an action."""
    script = 'git archive HEAD spec_tests/report | tar -xC "$0" && git rev-parse HEAD'
    head = subprocess.check_output(["sh", "-c", script, tmp_path], cwd=ROOT, text=True)  # noqa: S603, S607 - fixed words
    assert archived_commit(tmp_path / "spec_tests") == head[:12]
    assert archived_commit(ROOT / "spec_tests") == ""


def test_the_action_names_a_missing_manifest(tmp_path: Path) -> None:
    """The GitHub Action exits with 2, and names the manifest and the folder that lacks it."""
    steps = yaml.safe_load((ROOT / "action.yml").read_text("utf-8"))["runs"]["steps"]
    (step,) = (one for one in steps if "run" in one)
    inputs = {"GITHUB_ACTION_PATH": str(ROOT), "MANIFEST": "my plugin.toml", "REPORT": "report"}
    done = subprocess.run(  # noqa: S603 - our own step
        [step["shell"], "-c", step["run"]],
        cwd=tmp_path,
        env=os.environ | inputs,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 2
    assert "my plugin.toml" in done.stderr
    assert str(tmp_path) in done.stderr
