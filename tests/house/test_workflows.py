"""What actionlint cannot know about the GitHub workflows and the action."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from typing import Final

import yaml

from tests.house.tree import ROOT

WORKFLOWS: Final = sorted((ROOT / ".github/workflows").glob("*.yml"))


def test_they_call_targets_and_scripts_that_exist() -> None:
    """A renamed target would otherwise fail only when a release is tagged."""
    text = "".join(file.read_text("utf-8") for file in (*WORKFLOWS, ROOT / "action.yml"))
    targets = set(re.findall(r"(?m)^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8")))
    assert {"publish", "site"} <= set(re.findall(r"run: .*\bmake ([a-z-]+)", text)) <= targets
    assert {os.access(ROOT / script, os.X_OK) for script in re.findall(r"\.ci/\w+", text)} == {True}


def test_only_the_jobs_that_publish_may_write() -> None:
    writers = set()
    for file in WORKFLOWS:
        workflow = yaml.safe_load(file.read_text("utf-8"))
        assert workflow["permissions"] == {"contents": "read"}, file.name
        jobs = workflow["jobs"].items()
        writers |= {(file.stem, name) for name, job in jobs if "permissions" in job}
    assert writers == {("release", "publish"), ("site", "deploy"), ("locks", "update")}


def test_the_action_names_a_missing_manifest(tmp_path: Path) -> None:
    """GitHub does not enforce `required`, and the path is relative to the caller's checkout."""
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
