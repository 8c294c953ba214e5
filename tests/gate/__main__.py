"""Runs targets of the Makefile, goes on after a failure, and ends with a table.

`changed` and `test` fail if a part failed. The others also fail if one could not run.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from gpustack_delivery.terminal import Parser
from tests.clients import BESIDE
from tests.gate import changed, records
from tests.gate.checkout import changed_files, clean_commit
from tests.gate.parts import GATE, PERIODIC, RELEASE_CHECKS, TEST, Part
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
_RECORDS: Final = Part("release-checks")
"""The gate's look at the stored results of the release checks, which runs no command."""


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
    parts = _chosen([_RECORDS, *GATE], args.names, hosted=args.hosted)
    commit = clean_commit(with_results=True)
    runner = _strict_runner(parts)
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
    """Print each release check's last result, and fail if one of them is due."""
    say("\n==== the stored results of `make release-checks`")
    for check in RELEASE_CHECKS:
        if why := records.why_due(check):
            say(f"{check.name:16}DUE, {check.minutes} minutes: {why}")
        elif record := records.load(check):
            say(f"{check.name:16}{record.outcome} at {record.commit}")
    if due := _due():
        return Result(Outcome.FAILED, note=f"{len(due)} due: make release-checks")
    return Result(Outcome.PASSED)


def _due() -> list[Part]:
    return [check for check in RELEASE_CHECKS if records.why_due(check)]


def _release_checks(args: argparse.Namespace) -> int:
    checks = _chosen(RELEASE_CHECKS, args.names) if args.names else _due()
    commit = clean_commit()
    if not commit:
        raise _Refused("each result names its commit: first commit all changes")
    runner = _strict_runner(checks)
    found = {}
    for check in checks:
        found[check] = _run_and_store(runner, check, commit)
        if clean_commit() != commit:
            say("No further check runs, because files have changed: see `git status`.")
            break
    _print_table(found)
    due = ", ".join(check.name for check in _due()) or "nothing"
    say(f"Commit any changes under docs/. Due before a release: {due}.")
    return _exit_status(runner, found)


def _run_and_store(runner: Runner, check: Part, commit: str) -> Result:
    """Run a release check and store what it found. One that did not run keeps its last result."""
    shutil.rmtree(output_folder(check), ignore_errors=True)
    result = runner.run(check)
    if result.outcome == Outcome.NOT_RUN:
        return result
    if clean_commit() != commit:
        return replace(result, outcome=Outcome.NOT_RUN, note=f"the files differ from {commit}")
    if result.outcome.is_a_pass and store_reports(check):
        pages = runner.run(Part("docs"))
        if not pages.outcome.is_a_pass:
            return replace(result, outcome=Outcome.NOT_RUN, note="`make docs` did not pass")
    records.store(check, result, commit)
    return result


def _periodic(args: argparse.Namespace) -> int:
    parts = _chosen(PERIODIC, args.names, hosted=args.hosted)
    runner = _strict_runner(parts)
    found = {part: runner.run(part) for part in parts}
    _print_table(found)
    return _exit_status(runner, found)


def _exit_status(runner: Runner, found: Mapping[Part, Result]) -> int:
    if runner.interrupted:
        return _INTERRUPTED
    return int(not all(result.outcome.is_a_pass for result in found.values()))


def _chosen(table: Sequence[Part], names: Sequence[str], *, hosted: bool = False) -> list[Part]:
    """Return the named parts of a table, or all, without any that a `hosted` runner cannot do."""
    _require_known(names, [part.name for part in table])
    named = [part for part in table if part.name in names or not names]
    return [part for part in named if not (hosted and part.not_hosted)]


def _require_known(names: Sequence[str], known: Sequence[str]) -> None:
    if unknown := [name for name in names if name not in known]:
        raise _Refused(f"there is no {unknown[0]!r}: there are {', '.join(dict.fromkeys(known))}")


def _strict_runner(parts: Sequence[Part]) -> Runner:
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
    release = commands.add_parser("release-checks", help="the long checks that a release needs")
    release.set_defaults(run=_release_checks)
    periodic = commands.add_parser("periodic", help="the checks that block nothing")
    periodic.set_defaults(run=_periodic)
    for command in (gate, release, periodic):
        command.add_argument("names", nargs="*", metavar="NAME", help="run these, and no other")
    for command in (gate, periodic):
        command.add_argument("--hosted", action="store_true", help="only what GitHub's runners can")
    args = parser.parse_args()
    try:
        return args.run(args)
    except _Refused as refusal:
        parser.error(str(refusal))


if __name__ == "__main__":
    sys.exit(main())
