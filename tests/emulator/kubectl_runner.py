"""Runs the real kubectl, and compares the objects it prints."""

import json
import os
import subprocess
from pathlib import Path

from emulator.contracts import Json

TIMEOUT_SECONDS = 60


def client_version() -> str:
    """Return kubectl's own version up to the minor one, such as 1.32."""
    command = ["kubectl", "version", "--client", "-o", "json"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603 - fixed words
    version = json.loads(done.stdout)["clientVersion"]
    return f"{version['major']}.{version['minor'].rstrip('+')}"


class Kubectl:
    """Runs kubectl with a kubeconfig and a home directory of its own."""

    def __init__(self, kubeconfig: Path, home: Path) -> None:
        self.home = home
        self._command = ["kubectl", "--kubeconfig", str(kubeconfig)]
        self._environment = {"HOME": str(home), "PATH": os.environ["PATH"]}

    def run(self, command: str, *, sent: str = "", code: int = 0) -> str:
        """Run a command, whose arguments are separated by spaces, and return its output.

        Fails if the exit status is not `code`, or if a successful command writes to stderr.
        """
        done = self._execute(command, sent)
        assert done.returncode == code, done.stderr
        if code == 0:
            assert done.stderr == ""
        return done.stdout

    def refused(self, command: str, *, sent: str = "") -> str:
        """Run a command, assert that it fails, and return its stderr."""
        done = self._execute(command, sent)
        assert done.returncode != 0
        return done.stderr

    def object(self, command: str) -> Json:
        """Run a command with `-o json`, and return the parsed output."""
        found: Json = json.loads(self.run(f"{command} -o json"))
        return found

    def begin(self, command: str) -> subprocess.Popen[str]:
        """Start a command in the background. It must have its own timeout."""
        return subprocess.Popen(  # noqa: S603 - the test's own command
            [*self._command, *command.split()],
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def _execute(self, command: str, sent: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(  # noqa: S603 - the test's own command
            [*self._command, *command.split()],
            env=self._environment,
            input=sent,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )


def plain(value: Json) -> Json:
    """Return an object without nulls, empty maps and status."""
    cleaned = {}
    for key, held in value.items():
        kept = plain(held) if isinstance(held, dict) else held
        if kept not in (None, {}) and key != "status":
            cleaned[key] = kept
    return cleaned


def is_subset(wanted: object, found: object) -> bool:
    """Return whether `wanted` is a subset of `found`."""
    if isinstance(wanted, dict) and isinstance(found, dict):
        return all(is_subset(value, found.get(key)) for key, value in wanted.items())
    if isinstance(wanted, list) and isinstance(found, list):
        return len(wanted) == len(found) and all(map(is_subset, wanted, found, strict=True))
    return wanted in (found, {})
