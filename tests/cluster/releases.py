"""The latest release, for upgrade and rollback tests."""

import io
import tarfile
from pathlib import Path
from subprocess import run

from tests.cluster.config import ClusterUnavailable

LATEST_VERSION = "0.6.0"
LATEST_COMMIT = "372834ee"
"""The latest release, against which upgrades, rollbacks and mixed peers are tested."""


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
