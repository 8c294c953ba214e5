"""Runs targets of the Makefile, goes on after a failure, and ends with a table.

`changed` and `test` fail if a part failed. `gate` and `periodic` also fail if one could not run.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from gpustack_delivery.terminal import Parser
from tests.clients import BESIDE
from tests.gate import changed, records
from tests.gate.checkout import changed_files, clean_commit
from tests.gate.parts import GATE, PERIODIC, PIECE_MINUTES, TEST, Part
from tests.gate.runner import Outcome, Result, Runner, lacking, output_folder, say
from tests.gate.storing import store_reports

_INTERRUPTED: Final = 130
"""The exit status that a shell reports after Ctrl-C."""
_NARROWING: Final = (
    "MAKEFLAGS",
    "GNUMAKEFLAGS",
    "PYTEST_ADDOPTS",
    "PYTEST_ARGS",
    "CLUSTER_NAME",
    "CLUSTER_KUBERNETES",
    "CLUSTER_KEEP",
    "MANIFEST",
    "TARGET",
    "MUTANTS",
    "BENCH_ARGS",
    "SOAK_ARGS",
    "SOAK_SECONDS",
    "WALK_ARGS",
)
"""Environment variables that are hidden from the checks, which could otherwise skip their work.

With CLUSTER_NAME, the tests would use a running cluster, of any version and with any installation.
"""
_RECORDS: Final = Part("periodic")
"""The gate's look at the stored results of the periodic pieces, which runs no command."""


class _Refused(Exception):
    """The command cannot begin; the message says what to do."""


def _changed(args: argparse.Namespace) -> int:
    try:
        files = changed_files(args.since)
    except OSError, subprocess.CalledProcessError:
        raise _Refused(f"git finds no commit {args.since!r} here: run `make test`") from None
    if not files:
        raise _Refused(f"no file differs from {args.since}: name an earlier commit with SINCE=")
    return _run_tests(changed.parts(Path.cwd(), files))


def _test(args: argparse.Namespace) -> int:
    targets = re.findall(r"(?m)^([a-z][a-z0-9-]*):", Path("Makefile").read_text("utf-8"))
    _require_known(args.names, targets)
    return _run_tests([Part(target) for target in dict.fromkeys([*TEST, *args.names])])


def _run_tests(parts: Sequence[Part]) -> int:
    runner = Runner()
    found = {part: runner.run(part) for part in parts}
    _print_table(found)
    if runner.interrupted:
        return _INTERRUPTED
    return int(any(result.outcome == Outcome.FAILED for result in found.values()))


def _gate(args: argparse.Namespace) -> int:
    parts = _chosen([_RECORDS, *GATE], args)
    commit = clean_commit(with_results=True)
    runner = _release_runner(parts)
    found = {part: _read_records() if part == _RECORDS else runner.run(part) for part in parts}
    _print_table(found)
    if runner.interrupted:
        return _INTERRUPTED
    if left := [part.name for part in parts if not found[part].outcome.is_a_pass]:
        say(f"The gate has NOT passed. To repeat what is left: make gate PARTS='{' '.join(left)}'")
        return 1
    subject = "The gate has" if set(parts) >= {_RECORDS, *GATE} else "These parts have"
    if commit and commit == clean_commit(with_results=True):
        say(f"{subject} passed at {commit}.")
    else:
        say(f"{subject} passed, but not for one commit: the files have changed.")
    return 0


def _read_records() -> Result:
    """Print each periodic piece's last result, and fail if one of them is due."""
    say("\n==== the stored results of `make periodic`")
    due = [piece for piece in PERIODIC if records.why_due(piece)]
    for piece in PERIODIC:
        record = records.load(piece)
        if record and piece not in due:
            last = f"{record.outcome} on {record.date[:10]} at {record.commit}, {record.cpu}"
            say(f"{piece.name:16}{last}")
        else:
            say(f"{piece.name:16}DUE, {piece.minutes} minutes: {records.why_due(piece)}")
    if not due:
        return Result(Outcome.PASSED)
    minutes = sum(piece.minutes for piece in due)
    return Result(Outcome.FAILED, note=f"{len(due)} due: make periodic MINUTES={minutes}")


def _periodic(args: argparse.Namespace) -> int:
    pieces = records.stalest_first(_chosen(PERIODIC, args))
    commit = clean_commit()
    if not commit:
        raise _Refused("each result names its commit: first commit all changes")
    runner = _release_runner(pieces)
    ends = time.monotonic() + 60 * args.minutes
    found = {}
    for piece in pieces:
        # A minute is lent, or a piece would not fit into exactly its own budget.
        fits = time.monotonic() + 60 * (piece.minutes - 1) < ends
        if args.names or (fits and not runner.interrupted and not lacking(piece)):
            found[piece] = _run_piece(runner, piece, commit)
            if clean_commit() != commit:
                say("No further piece runs, because files have changed: see `git status`.")
                break
    if not found:
        raise _Refused(f"no piece that can run here fits into {args.minutes} minutes")
    _print_table(found)
    due = [piece.name for piece in PERIODIC if records.why_due(piece)]
    say(f"Commit the changes under docs/. Due before a release: {', '.join(due) or 'nothing'}.")
    if runner.interrupted:
        return _INTERRUPTED
    return int(not all(result.outcome.is_a_pass for result in found.values()))


def _run_piece(runner: Runner, piece: Part, commit: str) -> Result:
    """Run a periodic piece and store what it found. One that did not run keeps its last result."""
    shutil.rmtree(output_folder(piece), ignore_errors=True)
    result = runner.run(piece)
    if result.outcome == Outcome.NOT_RUN:
        return result
    if clean_commit() != commit:
        return replace(result, outcome=Outcome.NOT_RUN, note=f"the files differ from {commit}")
    if result.outcome.is_a_pass and store_reports(piece):
        pages = runner.run(Part("docs"))
        if not pages.outcome.is_a_pass:
            return replace(result, outcome=Outcome.NOT_RUN, note="`make docs` did not pass")
    records.store(piece, result, commit)
    return result


def _chosen(table: Sequence[Part], args: argparse.Namespace) -> list[Part]:
    """Return the parts of a table that the command line asks for."""
    _require_known(args.names, [part.name for part in table])
    named = [part for part in table if part.name in args.names or not args.names]
    return [part for part in named if not (args.hosted and part.not_hosted)]


def _require_known(names: Sequence[str], known: Sequence[str]) -> None:
    if unknown := [name for name in names if name not in known]:
        raise _Refused(f"there is no {unknown[0]!r}: there are {', '.join(dict.fromkeys(known))}")


def _release_runner(parts: Sequence[Part]) -> Runner:
    """Return a runner for long checks, and say now, not hours later, which of them cannot start."""
    # `make setup` has put programs such as kubectl beside the interpreter.
    os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), str(BESIDE)])
    for part in parts:
        if note := lacking(part):
            say(f"{part.name} cannot run here: it {note}.")
    return Runner(_NARROWING)


def _print_table(found: Mapping[Part, Result]) -> None:
    say(f"\n{'part':16}{'result':16}{'time':>6}")
    for part, result in found.items():
        notes = [result.note] if result.note else []
        if 0 < 60 * part.minutes < result.seconds:
            notes.append(f"over its budget of {part.minutes} minutes")
        row = f"{part.name:16}{result.outcome:16}{_minutes(result.seconds):>6}  {'; '.join(notes)}"
        say(row.rstrip())
    say(f"{'in all':32}{_minutes(sum(result.seconds for result in found.values())):>6}\n")


def _minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def main() -> int:
    """Run the command, and return its exit status."""
    parser = Parser(prog="python -m tests.gate", description=__doc__)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    change = commands.add_parser("changed", help="the tests that concern a change")
    change.add_argument("since", nargs="?", default="HEAD", metavar="COMMIT")
    change.set_defaults(run=_changed)
    test = commands.add_parser("test", help="`make test`, and then the named targets")
    test.add_argument("names", nargs="*", metavar="TARGET")
    test.set_defaults(run=_test)
    gate = commands.add_parser("gate", help="what every release runs")
    gate.set_defaults(run=_gate)
    periodic = commands.add_parser("periodic", help="the stalest of the longer checks")
    periodic.add_argument("--minutes", type=int, default=PIECE_MINUTES, help="the time to fill")
    periodic.set_defaults(run=_periodic)
    for command in (gate, periodic):
        command.add_argument("names", nargs="*", metavar="NAME", help="run these, and no other")
        command.add_argument("--hosted", action="store_true", help="only what GitHub's runners can")
    args = parser.parse_args()
    try:
        return args.run(args)
    except _Refused as refusal:
        parser.error(str(refusal))


if __name__ == "__main__":
    sys.exit(main())
