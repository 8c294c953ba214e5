"""Nothing leads to a repository, package or image of this project: none is published."""

import re
import subprocess
from functools import cache

import pytest

from tests.repository.tree import ROOT

pytestmark = pytest.mark.needs("git")


@cache
def texts() -> dict[str, str]:
    """Return the tracked files that mention the project, by path."""
    command = ["git", "grep", "-lIz", "gpustack.delivery"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)  # noqa: S603 - fixed words
    return {name: (ROOT / name).read_text("utf-8") for name in found.stdout.split("\0") if name}


def having(pattern: str) -> set[str]:
    return {name for name, text in texts().items() if re.search(pattern, text)}


def test_no_repository_is_named() -> None:
    """No tracked file has a GitHub or registry URL of this project, since none is published."""
    assert (
        having(r"(github(usercontent)?\.com|ghcr\.io|quay\.io)[/:]gpustack/gpustack-deliv") == set()
    )


def test_nothing_installs_the_package_by_its_name() -> None:
    """Anybody could publish under that name; an install line gives a path or a URL."""
    command = r"(pip[x3]? install|uv add|uv tool install|uvx)( -\S+)* ['\"]?"
    assert having(command + r"gpustack[-_]delivery(?![\w\[\],.-]*( @|\.whl))") == set()


def test_nothing_names_an_image_in_anothers_account() -> None:
    """The chart knows the default of 0.6.0 only to refuse it."""
    found = having(r"docker\.io/gpustack/gpustack-delivery")
    shown = {name for name in found if not name.startswith(("tests/", "CHANGELOG", "docs/upgrad"))}
    assert shown == {"chart/templates/checks/values.yaml"}
