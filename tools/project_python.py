"""Runs the Python that .python-version names, from any Python since 3.11.

    python3 tools/project_python.py --venv FOLDER     creates a virtual environment with it
    python3 tools/project_python.py ARGUMENT...       passes the arguments to it

Few distributions ship that version yet. With an older Python, it is taken from PATH, or else uv
finds or downloads it. The Makefile runs this file with any Python 3, so its syntax must stay old.
"""

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
WANTED = (ROOT / ".python-version").read_text().strip()
DOWNLOADS = ROOT / ".venv-python"


def main(arguments: "list[str]") -> None:
    """Do what the arguments ask for, or exit with one line that says what this machine lacks."""
    if sys.platform != "linux":
        sys.exit("The demo and the tests need Linux. For `doctor` or `pull`: pip install .")
    if sys.version_info < tuple(int(part) for part in WANTED.split(".")):
        python = _newer_python()
        os.execv(python, [python, __file__, *arguments])  # noqa: S606 - our own words
    if arguments[0] == "--venv":
        _create(arguments[1])
    else:
        os.execv(sys.executable, [sys.executable, *arguments])  # noqa: S606 - the same


def _create(folder: str) -> None:
    if importlib.util.find_spec("ensurepip") is None:
        package = f"python3.{sys.version_info.minor}-venv"
        sys.exit(f"This Python lacks ensurepip. On Debian or Ubuntu: sudo apt install {package}")
    # venv would keep the older Python of an environment that an earlier checkout has made.
    python = Path(folder, "bin", "python")
    ours = Path(folder, "lib", "python{}.{}".format(*sys.version_info))
    clear = ["--clear"] if python.is_symlink() and not ours.is_dir() else []
    if clear and Path(folder).resolve().parent != ROOT:  # it may hold the user's own packages
        sys.exit(f"{folder} has another Python than {WANTED}: name a new folder.")
    if not _succeeds(sys.executable, "-m", "venv", *clear, folder):
        sys.exit(1)


def _newer_python() -> str:
    on_path = shutil.which(f"python{WANTED}")
    # pyenv has a shim for every version, which fails unless that version is selected.
    if on_path and _succeeds(on_path, "-c", "", stderr=subprocess.DEVNULL):
        return on_path
    found = DOWNLOADS / "found" / "bin" / "python"
    if found.exists() and (DOWNLOADS / "found" / "lib" / f"python{WANTED}").is_dir():
        return str(found)
    uv = str(DOWNLOADS / "uv" / "bin" / "uv")
    sys.stderr.write(f"Python {WANTED} is not on PATH, so uv fetches it into {DOWNLOADS.name}.\n")
    _create(str(DOWNLOADS / "uv"))
    pip = (str(DOWNLOADS / "uv" / "bin" / "python"), "-m", "pip", "--disable-pip-version-check")
    lock = str(ROOT / "requirements" / "uv.lock")
    os.environ["UV_PYTHON_INSTALL_DIR"] = str(DOWNLOADS / "python")
    create = (uv, "venv", "--quiet", "--no-cache", "--clear", "--python", WANTED)
    if not (
        _succeeds(*pip, "install", "--quiet", "--require-hashes", "-r", lock)
        and _succeeds(*create, str(DOWNLOADS / "found"))
    ):
        sys.exit(f"Python {WANTED} could not be fetched. Install it, and add PYTHON=ITS_PATH.")
    return str(found)


def _succeeds(*command: str, stderr: "int | None" = None) -> bool:
    return subprocess.run(command, stderr=stderr, check=False).returncode == 0  # noqa: S603 - our own words


if __name__ == "__main__":
    main(sys.argv[1:])
