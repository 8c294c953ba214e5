"""Finds or installs the real programs that tests run, such as Helm, kubectl, MinIO and cosign.

    python -m tests.clients

`make setup` runs it. It links each program beside the interpreter, where `tests/conftest.py` looks
before the rest of PATH. A missing program is reported but is no error: the tests that need it are
then listed as not run.
"""

import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests import conda, debian, progress

BESIDE: Final = Path(sys.executable).parent


@dataclass(frozen=True, slots=True)
class Client:
    """An external program that tests need, and the packages from which it can be installed.

    `version` matches the output of a suitable version when it is run with the arguments `asked`.
    """

    program: str
    package: str
    asked: tuple[str, ...]
    version: str
    debian: tuple[str, ...] = ()
    """The Debian packages that have it in one release or another, if conda-forge has none."""
    pypi: tuple[str, ...] = ()
    """The program's official PyPI package and extra dependencies, for a separate virtualenv."""
    npm: str = ""
    """The program's official npm package."""

    def install(self, folder: Path) -> Path:
        """Install the program into `folder`, and return the path of its executable."""
        if self.pypi:
            return _from_pypi(folder, self.pypi) / self.program
        if self.npm:
            return _from_npm(folder, self.npm) / self.program
        if self.debian:
            return debian.install(folder, self.program, *self.debian) / self.program
        return conda.install(folder, self.package) / self.program


CLIENTS: Final = {
    "helm3": Client("helm", "kubernetes-helm=3", ("version", "--short"), r"^v3\."),
    "helm4": Client("helm", "kubernetes-helm=4", ("version", "--short"), r"^v4\."),
    # Not the Google Cloud SDK's `-dispatcher`, which asks the server and runs another kubectl.
    "kubectl": Client(
        "kubectl", "kubernetes-client", ("version", "--client"), r": v1\.[3-9]\d\.\d+\b(?!-disp)"
    ),
    "promtool": Client(
        "promtool", "", ("--version",), r"^promtool, version ", ("promtool", "prometheus")
    ),
    # The version of the language that Argo CD embeds.
    "lua5.1": Client("lua5.1", "", ("-v",), r"^Lua 5\.1\b", ("lua5.1",)),
    "minio": Client("minio", "minio-server", ("--version",), r"^minio version "),
    # `serve s3` came with 1.65.
    "rclone": Client("rclone", "rclone", ("version",), r"^rclone v1\.(6[5-9]|[7-9]\d)"),
    "oras": Client("oras", "oras", ("version",), r"^Version: +1\."),
    "cosign": Client("cosign", "cosign=3", ("version",), r"GitVersion: +v3\."),
    # It imports certifi and OpenSSL without depending on them.
    "model_signing": Client(
        "model_signing",
        "",
        ("--version",),
        r"version 1\.",
        pypi=("model-signing==1.1.1", "certifi", "pyopenssl"),
    ),
    "docker-registry": Client(
        "docker-registry", "", ("--version",), "distribution", ("docker-registry",)
    ),
    # Earlier versions do not know --disableTelemetry.
    "azurite-blob": Client(
        "azurite-blob", "", ("--version",), r"^3\.(3[4-9]|[4-9]\d)\.", npm="azurite@3.35.0"
    ),
    # A Python that has Microsoft's SDK, which is no dependency of ours.
    "azure-sdk": Client(
        "python",
        "",
        ("-c", "import azure.storage.blob as sdk; print(sdk.__version__)"),
        r"^12\.",
        pypi=("azure-storage-blob==12.31.1",),
    ),
}
"""The programs, by the command name under which the tests run them."""


def helm(major: str) -> str:
    """Return the path of `helm3` or `helm4`, falling back to plain `helm` of any version."""
    return shutil.which(f"helm{major}") or shutil.which("helm") or "helm"


def link(folder: Path) -> list[str]:
    """Find or install each program, and symlink it into `folder`; return the failure messages."""
    missing = []
    for name, client in CLIENTS.items():
        (folder / name).unlink(missing_ok=True)
        own = folder.parent / "clients" / name
        try:
            found = _find(name, client, own) or client.install(own)
        except conda.NotInstalled as error:
            missing.append(f"no suitable {name} on PATH, and {error}")
        else:
            (folder / name).symlink_to(found)
    return missing


def _from_pypi(folder: Path, packages: tuple[str, ...]) -> Path:
    create = [sys.executable, "-m", "venv", "--clear", str(folder)]
    for command in (create, [str(folder / "bin" / "pip"), "install", "-q", *packages]):
        _install("pip", packages[0], command)
    return folder / "bin"


def _from_npm(folder: Path, package: str) -> Path:
    if not shutil.which("npm"):
        raise conda.NotInstalled("there is no npm to install it")
    flags = ["--global", "--prefix", str(folder), "--ignore-scripts", "--no-audit", "--no-fund"]
    _install("npm", package, ["npm", "install", *flags, package])
    return folder / "bin"


def _install(tool: str, package: str, command: list[str]) -> None:
    try:
        done = progress.run(f"installing {package}, once", command, timeout_seconds=900)
    except subprocess.TimeoutExpired:
        raise conda.NotInstalled(f"{tool} did not finish") from None
    if done.returncode:
        raise conda.NotInstalled(f"{tool} failed: {done.stderr.strip()[-200:]}")


def _find(name: str, client: Client, own: Path) -> Path | None:
    """Return the first suitable program on PATH, or the one that an earlier run installed."""
    for folder in (*os.get_exec_path(), str(own / "bin")):
        for program in (name, client.program):
            found = shutil.which(program, path=folder)
            if found and _suits(found, client):
                return Path(found).absolute()
    return None


def _suits(program: str, client: Client) -> bool:
    try:
        done = subprocess.run(  # noqa: S603 - the user's own program
            [program, *client.asked],
            env={**os.environ, "KUBECONFIG": os.devnull},  # a wrapper must not ask their cluster
            capture_output=True,
            text=True,
            check=False,
            timeout=30,
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    return re.search(client.version, done.stdout + done.stderr) is not None


if __name__ == "__main__":
    for line in link(BESIDE):
        sys.stdout.write(f"{line}; tests that lack it will be listed as not run\n")
