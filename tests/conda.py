"""Installs programs from conda-forge, where the machine has micromamba."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

from tests import progress

_TIMEOUT_SECONDS: Final = 900
"""The limit for one installation, so that a network that drops packets cannot hang `make setup`."""


class NotInstalled(Exception):
    """The packages cannot be had here; the message says why."""


def install(folder: Path, *packages: str, mounted_at: Path | None = None) -> Path:
    """Replace a folder by one with these packages, and return the folder of their programs.

    Args:
        mounted_at: the folder's path in the image or the guest that runs the programs.

    Raises:
        NotInstalled: micromamba is missing, or failed.
    """
    micromamba = shutil.which("micromamba")
    if not micromamba:
        raise NotInstalled("micromamba is not on PATH")
    shutil.rmtree(folder, ignore_errors=True)
    channel = ("--override-channels", "-c", "conda-forge")
    command = [micromamba, "create", "-y", "-q", *channel, "-p", str(folder), *packages]
    if mounted_at:
        command += ["--relocate-prefix", str(mounted_at)]
    try:
        what = f"installing {' '.join(packages)} from conda-forge, once"
        done = progress.run(what, command, timeout_seconds=_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        raise NotInstalled(f"micromamba did not finish in {_TIMEOUT_SECONDS} s") from None
    if done.returncode:
        output = " / ".join((done.stderr or done.stdout).strip().splitlines()[-3:])
        raise NotInstalled(f"micromamba failed: {output}")
    return folder / "bin"
