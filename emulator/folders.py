"""Removes a cluster's folder without root, although published trees are read-only."""

import os
import shutil
from pathlib import Path


def remove_folder(folder: Path) -> None:
    """Remove a folder that the caller owns, including its read-only subfolders."""
    folder.chmod(0o700)
    for parent, names, _ in os.walk(folder):
        for name in names:
            below = Path(parent, name)
            if not below.is_symlink():
                below.chmod(0o700)  # before the walk enters it
    shutil.rmtree(folder)
