"""The released versions, for upgrade and rollback tests."""

import io
import tarfile
from pathlib import Path
from subprocess import run

from tests.cluster.config import ClusterUnavailable

RELEASES = ("f282205", "7af8f4f", "8b65e76", "c6f4093", "d8739b4", "6a2849a", "2659271")
LATEST_VERSION = "0.5.0"
"""The newest released version, since which every periodic check has to pass again."""


def released(checkout: Path, folder: Path, commit: str) -> Path:
    """Extract a released version into a folder, and return the folder.

    Raises:
        ClusterUnavailable: the checkout lacks that commit.
    """
    command = ["git", "-C", str(checkout), "archive", commit]
    done = run(command, capture_output=True, check=False)  # noqa: S603 - fixed args
    if done.returncode:
        raise ClusterUnavailable(f"the history lacks {commit}: git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder
