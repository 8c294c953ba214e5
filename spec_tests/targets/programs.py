"""The programs under test as child processes, each with one log file for stdout and stderr."""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from emulator.idle import runnable
from spec_tests.targets import ProgramExited, Unsupported
from spec_tests.targets.fixed_paths import ProgramFiles
from spec_tests.targets.fork_server import UMASK
from spec_tests.targets.go_clock.launcher import LaunchError, SharedOffset, launch
from spec_tests.targets.preloaded import Forked, ForkServer, can_fork

STOP_SECONDS: Final = 30.0
"""The time allowed after SIGTERM: a Pod's default grace period."""

_KILL_WITH_PARENT: Final = (shutil.which("setpriv") or "setpriv", "--pdeathsig", "KILL", "--")
"""A command prefix that makes the kernel kill a program when the suite dies."""
_NSENTER: Final = shutil.which("nsenter") or "nsenter"

_IDLE_CPU_SECONDS: Final = 0.001
"""CPU time that still counts as idle, such as that of a polling thread."""


class ProgramError(ProgramExited):
    """A program failed to start, exited or ignored SIGTERM."""


def search_path() -> str:
    """Return the PATH of the suite's user, which the programs get as it is."""
    return os.environ.get("PATH", os.defpath)


def find_executable(word: str, environment: Mapping[str, str]) -> Path:
    """Return the file that the first word of a command starts; the word itself if none is found."""
    return Path(shutil.which(word, path=environment.get("PATH", search_path())) or word)


def _variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a program's whole environment, which inherits only the suite's search paths."""
    variables = {"PATH": search_path(), "PYTHONUNBUFFERED": "1"}
    if "LD_LIBRARY_PATH" in os.environ:  # `{python}` may not start without it
        variables["LD_LIBRARY_PATH"] = os.environ["LD_LIBRARY_PATH"]
    variables.update(environment)
    return variables


class Program:
    """One running child process."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log: Path,
        environment: Mapping[str, str],
        *,
        folder: Path = Path(),
        server: ForkServer | None = None,
        files: ProgramFiles | None = None,
        offset: SharedOffset | None = None,
        network: Path | None = None,
    ) -> None:
        """Start `command` in `folder`, and in the mount namespace of the calling thread.

        Args:
            offset: by which its clocks are ahead of the system's.
            network: the file of its network namespace, if that is not the calling thread's.

        Raises:
            ProgramError: it cannot be started.
            Unsupported: it cannot be given the offset.
        """
        self.name = name
        self.log = log
        self._cpu_seconds = 0.0
        self._was_told_to_end = False
        log.touch()
        variables = _variables(environment)
        self._process: subprocess.Popen[bytes] | Forked
        if server is not None and can_fork(command):
            self._process = server.start(command, variables, folder, log, files, network=network)
            return
        with log.open("ab") as output:
            argv = list(_KILL_WITH_PARENT)
            if network:
                argv += [_NSENTER, f"--net={network}", "--"]
            argv += command
            descriptors = [files.descriptor] if files else []
            options: dict[str, Any] = {
                "stdout": output,
                "stderr": subprocess.STDOUT,
                "cwd": folder,
                "env": variables,
                "pass_fds": descriptors,
                "start_new_session": True,
                "umask": UMASK,
            }
            try:
                if offset is None:
                    self._process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, **options)  # noqa: S603 - the manifest's own command
                else:
                    executable = find_executable(command[0], variables)
                    self._process = launch(argv, executable, offset, **options)
            except OSError as error:
                raise ProgramError(f"{name} does not start: {error}") from error
            except LaunchError as error:
                raise Unsupported(
                    f"the suite cannot control the clock of {name}: {error}"
                ) from error

    @property
    def pid(self) -> int:
        """Return its process id."""
        return self._process.pid

    @property
    def cpu_clock(self) -> int:
        """Return the clock of its CPU time, as clock_getcpuclockid(3) computes it."""
        return (~self.pid << 3) | 2

    def has_exited(self) -> bool:
        """Return whether it has exited; until this is true, `pid` names no other process."""
        return self._process.poll() is not None

    def has_ended_by_itself(self) -> bool:
        """Return whether it has exited before it was stopped or killed."""
        return not self._was_told_to_end and self.has_exited()

    def ending(self) -> str:
        """Say that it has ended, and with which status."""
        return f"{self.name} ended with status {self._process.poll()}"

    def check(self) -> None:
        """Raise ProgramError if it has exited."""
        if self.has_exited():
            message = f"{self.ending()}:\n{self.log_tail()}"
            raise ProgramError(message, self.log.read_text("utf-8", "replace"))

    def stop(self) -> None:
        """Send SIGTERM and wait until it has ended; one that has ended already is no error.

        Raises:
            ProgramError: it does not end in time; it is killed then.
        """
        self._was_told_to_end = not self.has_ended_by_itself()
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise ProgramError(
                f"{self.name} ignored SIGTERM for {STOP_SECONDS:g} s:\n{self.log_tail()}"
            ) from None

    def kill(self) -> None:
        """Send SIGKILL to it and to everything it started, and wait until it has ended."""
        self._was_told_to_end = not self.has_ended_by_itself()
        with contextlib.suppress(ProcessLookupError):  # it and its group may have ended
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def was_active(self) -> bool:
        """Return whether it has used CPU time since the previous call or has a runnable thread."""
        try:
            used = time.clock_gettime(self.cpu_clock)
        except OSError:  # it has exited
            return False
        before = self._cpu_seconds
        self._cpu_seconds = used
        return used - before > _IDLE_CPU_SECONDS or runnable(f"/proc/{self.pid}/task")

    def log_tail(self) -> str:
        """Return the end of its log."""
        lines = self.log.read_text("utf-8", "replace").splitlines()
        if not lines:
            return "it said nothing"
        return "\n".join(["its last words:", *lines[-20:]])


class ProgramLogs:
    """The combined logs of a world's programs."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @property
    def lines(self) -> list[str]:
        """Return all lines, program by program."""
        return self.text.splitlines()

    @property
    def text(self) -> str:
        """Return the logs as one string."""
        files = sorted(self._folder.glob("*.log"))
        return "\n".join(file.read_text("utf-8", "replace") for file in files)
