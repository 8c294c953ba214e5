"""Runs test scripts that make real mounts, each in its own process and mount namespace."""

import subprocess
import sys
from pathlib import Path


def run_in_mount_namespace(script: str) -> None:
    """Run a Python script in a new mount namespace.

    Raises:
        AssertionError: it failed; the message is its standard error.
    """
    done = subprocess.run(  # noqa: S603 - our own script
        ["unshare", "--mount", sys.executable, "-c", script],  # noqa: S607 - on PATH
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
        cwd=Path(__file__).parents[3],
    )
    assert done.returncode == 0, done.stderr
