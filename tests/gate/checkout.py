"""Asks git about the checkout in the current folder."""

import os
import subprocess
from typing import Final

_RESULTS: Final = (
    "docs/benchmarks.md",
    "docs/checks",
    "docs/conformance",
    "docs/conformance.md",
    "docs/performance.json",
    "docs/pictures/headline.svg",
    "docs/reference",
    "docs/rules",
)
"""What the release checks and `make figures` write. Other pages are the input of some tests."""


def clean_commit(*, with_results: bool = False) -> str:
    """Return the commit that is checked out, or "" if there is none or the files differ from it.

    Unless `with_results`, the stored results of checks may differ.
    """
    paths = [] if with_results else [f":!{path}" for path in _RESULTS]
    try:
        changes = _git("status", "--porcelain", "--untracked-files=normal", "--", *paths)
        commit = _git("rev-parse", "HEAD")
    except OSError, subprocess.CalledProcessError:
        return ""
    return "" if changes else commit[:12]


def changed_files(since: str) -> list[str]:
    """Return the files that are new, or differ from where this branch left the commit `since`."""
    edited = _git("diff", "-z", "--name-only", "--no-renames", "--merge-base", since, "--")
    new = _git("ls-files", "-z", "--others", "--exclude-standard")
    return [name for name in f"{edited}\0{new}".split("\0") if name]


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], capture_output=True, check=True)  # noqa: S603, S607 - fixed words
    return os.fsdecode(done.stdout).strip()
