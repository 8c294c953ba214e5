"""Runs targets of the Makefile, goes on after a failure, and ends with a table.

    python -m tests.gate test [PART ...]   `make test`, and then the named parts of the gate
    python -m tests.gate gate              every part that has not yet passed on this commit
    python -m tests.gate status            whether the gate has passed on this commit

`test` fails if a part failed. `gate` and `status` also fail if a part was not run.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import IO, Final

from gpustack_delivery.terminal import Parser
from spec_tests.needs import missing
from tests.gate import omissions
from tests.gate.interrupting import interrupt_tree
from tests.gate.parts import GATE, TEST, Part
from tests.gate.results import FOLDER, Outcome, Result, clean_commit, load, store

_INTERRUPTED: Final = 130
"""What a shell reports after Ctrl-C."""
_NARROWING: Final = (
    *("MAKEFLAGS", "GNUMAKEFLAGS", "PYTEST_ADDOPTS", "CLUSTER_NAME"),
    *("MUTANTS", "SOAK_ARGS", "SOAK_SECONDS"),
)
"""Variables with which a part would pass without doing its work, as after `make -i` or `-k one`.

With CLUSTER_NAME, the tests would use a running cluster, of any version and with any installation.
"""


class Runner:
    """Runs parts until Ctrl-C or SIGTERM, and lets the running parts clean up after themselves."""

    def __init__(self, hidden_variables: Collection[str] = ()) -> None:
        self.interrupted = False
        self._environment = {k: v for k, v in os.environ.items() if k not in hidden_variables}
        self._running: set[int] = set()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._interrupt)

    def _interrupt(self, number: int, _frame: object) -> None:
        self.interrupted = True
        if number == signal.SIGTERM:  # the terminal sends Ctrl-C to make itself
            for pid in self._running.copy():
                interrupt_tree(pid)

    def run_in_background(self, part: Part) -> Result:
        """Run one part, and print its output only at its end so that it mixes with no other."""
        FOLDER.mkdir(exist_ok=True)
        log = FOLDER / f"{part.target}.log"
        _say(f"\n==== make {part.target}, in the background; follow it in {log}")
        with log.open("w+", encoding="utf-8", errors="replace") as output:
            result = self.run(part, output)
            output.seek(0)
            _say(f"{output.read()}==== end of make {part.target}")
        return result

    def run(self, part: Part, output: IO[str] | None = None) -> Result:
        """Run one part, with its output on ours or in a file."""
        if self.interrupted:
            return Result(Outcome.NOT_RUN, note="interrupted")
        if absent := missing(part.needs):
            return Result(Outcome.NOT_RUN, note=f"needs {', '.join(absent)}")
        print(f"\n==== make {part.target}", file=output, flush=True)
        began = time.monotonic()
        with tempfile.NamedTemporaryFile(prefix="gate-") as file:
            command = ["make", "--no-print-directory", part.target]
            environment = self._environment | {omissions.VARIABLE: file.name}
            make = subprocess.Popen(command, env=environment, stdout=output, stderr=output)  # noqa: S603 - our own targets
            self._running.add(make.pid)
            if self.interrupted:  # the signal came before make existed
                interrupt_tree(make.pid)
            status = make.wait()
            self._running.remove(make.pid)
            ran, reasons = omissions.read(Path(file.name))
        seconds = time.monotonic() - began
        if self.interrupted:
            return Result(Outcome.NOT_RUN, seconds, "interrupted")
        if status or not reasons:
            return Result(Outcome.FAILED if status else Outcome.PASSED, seconds)
        counts = Counter(reasons)
        if ran < len(reasons):
            return Result(Outcome.NOT_RUN, seconds, "; ".join(counts))
        note = "; ".join(f"{count} not run: {why}" for why, count in counts.items())
        return Result(Outcome.PASSED_IN_PART, seconds, note, reasons=list(counts))


def run_test(more: Sequence[str]) -> int:
    """Run the parts of `make test` and some others, and store nothing."""
    runner = Runner()
    parts = [part for part in GATE if part in TEST or part.target in more]
    results = {part.target: runner.run(part) for part in parts}
    _print_table(parts, results)
    if left := [part.target for part in GATE if part not in parts]:
        _say(f"Left to `make gate`: {', '.join(left)}.")
    failed = any(result.outcome == Outcome.FAILED for result in results.values())
    return _INTERRUPTED if runner.interrupted else int(failed)


def run_gate() -> int:
    """Run each part that has not passed on this commit, and store its result at once."""
    runner, commit = Runner(_NARROWING), clean_commit()
    results = load(commit) if commit else {}
    if not commit:
        _say("These files are not those of a commit, so no result is stored.")
    began, storing = time.monotonic(), threading.Lock()

    def run(part: Part, failures: int) -> None:
        nonlocal commit
        result = runner.run_in_background(part) if part.background else runner.run(part)
        with storing:
            failures += result.outcome == Outcome.FAILED
            results[part.target] = replace(result, failures=failures)
            # Ctrl-C may also end git, which would look like a change of the files.
            if commit and not runner.interrupted:
                if clean_commit() == commit:
                    store(commit, results)
                else:
                    _say("The files have changed, so no further result is stored.")
                    commit = ""

    with ThreadPoolExecutor(len(GATE)) as pool:
        background: list[Future[None]] = []
        for part in GATE:
            before = results.get(part.target, Result(Outcome.NOT_RUN))
            if part.alone and not all(future.done() for future in background):
                _say(f"\n==== waiting for the parts in the background; their logs are in {FOLDER}")
                wait(background)
            done = before.passed and all(map(omissions.persists, before.reasons))
            if runner.interrupted or done:
                continue
            if part.background:
                background.append(pool.submit(run, part, before.failures))
            else:
                run(part, before.failures)
    for future in background:
        future.result()
    _print_table(GATE, results)
    _say(f"Some parts run at the same time. This run took {_minutes(time.monotonic() - began)}.")
    status = _print_verdict(commit, results)
    return _INTERRUPTED if runner.interrupted else status


def show_status() -> int:
    """Say whether the gate has passed on the commit that is checked out."""
    commit = clean_commit()
    results = load(commit) if commit else {}
    if results:
        _print_table(GATE, results)
    return _print_verdict(commit, results)


def _print_table(parts: Sequence[Part], results: Mapping[str, Result]) -> None:
    _say(f"\n{'part':16}{'result':16}{'time':>6}")
    for part in parts:
        result = results.get(part.target, Result(Outcome.NOT_RUN))
        earlier = result.failures - (result.outcome == Outcome.FAILED)
        notes = (f"earlier failures on this commit: {earlier}" if earlier > 0 else "", result.note)
        note = "; ".join(filter(None, notes))
        _say(f"{part.target:16}{result.outcome:16}{_minutes(result.seconds):>6}  {note}".rstrip())
    _say(f"{'in all':32}{_minutes(sum(result.seconds for result in results.values())):>6}\n")


def _print_verdict(commit: str, results: Mapping[str, Result]) -> int:
    left = [p.target for p in GATE if p.target not in results or not results[p.target].passed]
    if not commit:
        _say("The gate has NOT passed: it counts only for a commit, and these files are not one.")
    elif left:
        _say(f"The gate has NOT passed on {commit[:10]}. `make gate` will run: {', '.join(left)}.")
    else:
        in_part = [p.target for p in GATE if results[p.target].outcome == Outcome.PASSED_IN_PART]
        caveat = f", but some tests did not run in: {', '.join(in_part)}" if in_part else ""
        _say(f"The gate has passed on {commit[:10]}{caveat}.")
    return int(bool(left or not commit))


def _minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main() -> int:
    """Run the command, and return its exit status."""
    parser = Parser(prog="python -m tests.gate", description=__doc__)
    parser.add_argument("command", choices=("test", "gate", "status"))
    parser.add_argument("parts", nargs="*", metavar="PART", help="for test: more parts to run")
    args = parser.parse_args()
    known = [part.target for part in GATE]
    if args.parts and (args.command != "test" or not set(args.parts) <= set(known)):
        parser.error(f"only `test` takes parts, and only these: {', '.join(known)}")
    if args.command == "test":
        return run_test(args.parts)
    return run_gate() if args.command == "gate" else show_status()


if __name__ == "__main__":
    sys.exit(main())
