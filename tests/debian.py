"""Takes a program out of a Debian package, without root and without starting its service."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

from tests import progress
from tests.conda import NotInstalled

_TIMEOUT_SECONDS: Final = 900
_UNPACK: Final = 'cd "$1" && apt-get download "$2" && dpkg-deb --extract ./*.deb files'


def install(folder: Path, program: str, *packages: str) -> Path:
    """Recreate `folder` with the program from the first package that has it; return its `bin`.

    Raises:
        NotInstalled: this is not Debian or one of its kin, or no package can be had.
    """
    if not shutil.which("apt-get"):
        raise NotInstalled("apt-get is not on PATH")
    for package in packages:
        shutil.rmtree(folder, ignore_errors=True)
        (folder / "bin").mkdir(parents=True)
        command = ["sh", "-c", _UNPACK, "sh", str(folder), package]
        try:
            progress.run(f"unpacking {package}, once", command, timeout_seconds=_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            break
        if (found := folder / "files" / "usr" / "bin" / program).exists():
            found.rename(folder / "bin" / program)
            shutil.rmtree(folder / "files")
            return folder / "bin"
    raise NotInstalled(f"`apt-get download {packages[-1]}` failed; try `apt-get update`")
