"""The released version, for upgrade and rollback tests."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path
from subprocess import run

from tests.cluster.config import ClusterUnavailable

RELEASED = "f2822050661c7c33207933e7bd7e7dc64be347cd"


def released(checkout: Path, folder: Path, commit: str = RELEASED) -> Path:
    """Extract a released version into a folder, and return the folder.

    Raises:
        ClusterUnavailable: the checkout lacks that commit.
    """
    command = ["git", "-C", str(checkout), "archive", commit]
    done = run(command, capture_output=True, check=False)  # noqa: S603 - fixed args
    if done.returncode:
        raise ClusterUnavailable(f"the history lacks {commit[:7]}: git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder
