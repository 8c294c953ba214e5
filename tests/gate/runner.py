"""Runs the `make` command of a check, and derives its result from its status and its skips."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from spec_tests.needs import PROBES
from tests.gate import omissions
from tests.gate.interrupting import interrupt_tree
from tests.gate.parts import Part

_HANGS_AFTER_BUDGETS: Final = 3
_HANGS_AFTER_AT_LEAST_MINUTES: Final = 20


class Outcome(StrEnum):
    """How a check ended."""

    PASSED = "passed"
    PASSED_IN_PART = "passed in part"
    FAILED = "FAILED"
    NOT_RUN = "not run"

    @property
    def is_a_pass(self) -> bool:
        """Return whether the check passed, even if some of its tests were skipped."""
        return self in (Outcome.PASSED, Outcome.PASSED_IN_PART)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one run of a check. The note says what was not run, and why."""

    outcome: Outcome
    seconds: float = 0
    note: str = ""


def lacking(part: Part) -> str:
    """Return words such as "needs docker, kind" if a check cannot start here, and otherwise ""."""
    absent = [need for need in part.needs if not _is_met(need)]
    return f"needs {', '.join(absent)}" if absent else ""


def _is_met(need: str) -> bool:
    if need in PROBES:
        return PROBES[need]()
    program = shutil.which(need)
    if program and need == "docker":  # many machines have the client, and no engine
        asked = subprocess.run([program, "info"], capture_output=True, check=False)  # noqa: S603 - fixed words
        return asked.returncode == 0
    return program is not None


def output_folder(part: Part) -> Path:
    """Return the folder in which a check leaves its conformance reports."""
    return Path("build/checks", part.name)


def command_of(part: Part) -> str:
    """Return a check's `make` command line."""
    return f"make {part.make or part.name}".replace("{output}", str(output_folder(part))).strip()


def say(line: str) -> None:
    """Print a line at once, so that it stands before the output of the next program."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


class Runner:
    """Runs checks until Ctrl-C or SIGTERM, and then lets the running one clean up.

    Args:
        hidden_variables: the environment variables that the checks do not get.
    """

    def __init__(self, hidden_variables: Collection[str] = ()) -> None:
        self.interrupted = False
        self._environment = {k: v for k, v in os.environ.items() if k not in hidden_variables}
        self._running: int | None = None
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._interrupt)

    def _interrupt(self, number: int, _frame: object) -> None:
        self.interrupted = True
        if number == signal.SIGTERM and self._running:  # the terminal sends Ctrl-C to make itself
            interrupt_tree(self._running)

    def run(self, part: Part) -> Result:
        """Run a check, unless it lacks a prerequisite, and return its result."""
        if self.interrupted:
            return Result(Outcome.NOT_RUN, note="interrupted")
        if note := lacking(part):
            return Result(Outcome.NOT_RUN, note=note)
        say(f"\n==== {textwrap.shorten(command_of(part), 200)}")
        began = time.monotonic()
        with tempfile.NamedTemporaryFile(prefix="gate-") as file:
            status = self._make(part, file.name)
            ran, reasons = omissions.read(Path(file.name))
        seconds = time.monotonic() - began
        if self.interrupted:
            return Result(Outcome.NOT_RUN, seconds, "interrupted")
        if status is None:
            return Result(Outcome.FAILED, seconds, "stopped, because it seemed to hang")
        if status:
            return Result(Outcome.FAILED, seconds)
        return _unmet_level(part, seconds) or _without_a_failure(seconds, ran, reasons)

    def _make(self, part: Part, omissions_file: str) -> int | None:
        """Run a check's command; return its exit status, or None if it had to be stopped."""
        command = [*shlex.split(command_of(part)), "--no-print-directory"]
        environment = self._environment | {omissions.VARIABLE: omissions_file}
        make = subprocess.Popen(command, env=environment)  # noqa: S603 - our own targets
        self._running = make.pid
        if self.interrupted:  # the signal came before make existed
            interrupt_tree(make.pid)
        try:
            return make.wait(_timeout_seconds(part))
        except subprocess.TimeoutExpired:
            interrupt_tree(make.pid)
            make.wait()
            return None
        finally:
            self._running = None


def _unmet_level(part: Part, seconds: float) -> Result | None:
    """Return a failure if a check's level is not met, which the suite's status does not show."""
    if part.level is None:
        return None
    report = output_folder(part) / "report.json"
    verdict = json.loads(report.read_text("utf-8"))["levels"][part.level]
    if verdict == "met":
        return None
    return Result(Outcome.FAILED, seconds, f"{part.level} is {verdict}: see {report}")


def _without_a_failure(seconds: float, ran: int, reasons: Sequence[str]) -> Result:
    """Return the result of a check in which `ran` tests passed, and one was skipped per reason."""
    if not reasons:
        return Result(Outcome.PASSED, seconds)
    counts = Counter(reasons)
    if ran < len(reasons):
        return Result(Outcome.NOT_RUN, seconds, "; ".join(counts))
    note = "; ".join(f"{count} not run: {why}" for why, count in counts.items())
    return Result(Outcome.PASSED_IN_PART, seconds, note)


def _timeout_seconds(part: Part) -> float | None:
    """Return when a check counts as hanging. That is late, so that a slow machine fails nothing."""
    if not part.minutes:
        return None
    return 60 * max(_HANGS_AFTER_BUDGETS * part.minutes, _HANGS_AFTER_AT_LEAST_MINUTES)
