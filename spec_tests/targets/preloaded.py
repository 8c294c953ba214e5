"""The client of `fork_server`, for manifests with the key `preload`."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from spec_tests.targets import ProgramExited
from spec_tests.targets.fixed_paths import ProgramFiles
from spec_tests.waiting import pause

_SERVER: Final = Path(__file__).with_name("fork_server.py")
_POLL_SECONDS: Final = 0.005


def _without_python(command: Sequence[str]) -> Sequence[str]:
    if command[0] == sys.executable:
        return command[1:]
    return command


def can_fork(command: Sequence[str]) -> bool:
    """Return whether a command is `FILE.py`, `{python} FILE.py` or `{python} -m MODULE`."""
    words = _without_python(command)
    if not words:
        return False
    if words[0] == "-m":
        return len(words) > 1
    return words[0].endswith(".py")


class ForkServer:
    """A process that has imported some modules and forks programs, until `close`."""

    def __init__(
        self, modules: Sequence[str], environment: Mapping[str, str], folder: Path
    ) -> None:
        """Start the fork server in the calling thread's namespaces, and let it import `modules`.

        Raises:
            ProgramExited: a module cannot be imported.
        """
        self._process = subprocess.Popen(  # noqa: S603 - our own program
            [sys.executable, "-P", str(_SERVER), *modules],
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, **environment},
            text=True,
            start_new_session=True,  # a Ctrl-C is for the suite, which ends programs in their order
        )
        assert self._process.stdout is not None
        fault = json.loads(self._process.stdout.readline() or '"it ended the interpreter"')
        if fault:
            self.close()
            raise ProgramExited(f"preload: the suite's Python cannot import a module: {fault}")

    def start(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        folder: Path,
        log: Path,
        files: ProgramFiles | None = None,
        *,
        network: Path | None = None,
    ) -> Forked:
        """Start a program of which `can_fork` is true."""
        words = _without_python(argv)
        program: dict[str, Any] = {"argv": list(words), "environment": dict(environment)}
        if files is not None:
            program["files"] = [str(files.folder), files.descriptor]
        if network is not None:
            program["network"] = str(network)
        pid = self.request({**program, "folder": str(folder), "log": str(log)})
        return Forked(self, int(pid))

    def request(self, value: Any) -> Any:
        """Send the fork server one line of JSON, and return its decoded response."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(value) + "\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())

    def close(self) -> None:
        """Stop the server and its programs."""
        self._process.communicate()


class Forked:
    """One program of a fork server, with as much of Popen as `programs` needs."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self.pid = pid
        self._server = server
        self._status: int | None = None

    def poll(self) -> int | None:
        """Return its exit status, None while it runs."""
        if self._status is None:
            self._status = self._server.request(self.pid)
        return self._status

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for its end. Raises subprocess.TimeoutExpired."""
        began = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - began > timeout:
                raise subprocess.TimeoutExpired("a forked program", timeout)
            pause(_POLL_SECONDS)
        return status
