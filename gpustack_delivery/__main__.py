"""The entry point: dispatches to a subcommand and maps its errors to exit statuses.

A `ConfigurationError` that leaves a command becomes one line on standard error and exit status 2.
"""

import argparse
import os
import sys
from collections.abc import Sequence
from math import inf

from gpustack_delivery.causes import OF_COMMAND, with_remedy
from gpustack_delivery.cli.commands import CLIENTS, COMMANDS, PROGRAM, import_lazily, load
from gpustack_delivery.errors import ConfigurationError, DeliveryError, SourceError
from gpustack_delivery.net.repeats import Patience, Setback, applying
from gpustack_delivery.terminal import Parser, guard_streams, one_line
from gpustack_delivery.version import build_version
lazy from gpustack_delivery.host.linux import SystemClock


def main(argv: Sequence[str] | None = None, program: str = PROGRAM) -> int:
    """Run one command; return 0, or 1 for a failure while running, or 2 for wrong input.

    Ctrl-C returns 130, and a closed output pipe 141.
    """
    guard_streams()
    arguments = list(sys.argv[1:] if argv is None else argv)
    name = arguments[0] if arguments else ""
    if argv is None:  # the process is ours
        import_lazily(name)
    if name not in COMMANDS:
        overview = _overview(program)
        overview.parse_args(arguments[:1] or ["--help"])
        overview.error("name a command")
    try:
        command, parser = load(name, program)
        args = parser.read(arguments[1:])
        with applying(_patience(f"{program} {name}", args) if name in CLIENTS else None):
            status = command.run(args)
        sys.stdout.flush()
        return status
    except ConfigurationError as error:
        return _report_error(f"{program} {name}", str(error), 2)
    except SourceError as error:
        message = with_remedy(error.with_host(), error.cause, OF_COMMAND)
        return _report_error(f"{program} {name}", message, 1)
    except DeliveryError as error:
        return _report_error(f"{program} {name}", str(error), 1)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # The reader closed the pipe; keep the interpreter from flushing to it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141


def kubectl_plugin() -> int:
    """Run as `kubectl gpustack`, for which kubectl finds the script `kubectl-gpustack` on PATH."""
    return main(program="kubectl gpustack")


def _patience(command: str, args: argparse.Namespace) -> Patience:
    """Return how long a command waits for a busy server: never beyond its `--timeout`."""

    def report(setback: Setback, seconds: float) -> None:
        if seconds > 1:  # a single busy answer is not worth a line
            why = one_line(setback.why)
            sys.stderr.write(f"{command}: {why}; asking again in {seconds:.0f} s\n")

    clock = SystemClock()
    deadline = clock.monotonic() + getattr(args, "timeout", inf)
    return Patience(clock, deadline=deadline, on_pause=report)


def _overview(program: str) -> argparse.ArgumentParser:
    parser = Parser(
        prog=program,
        description="Model weights delivered once per node, verified, mounted read-only.",
        epilog=f"`{program} COMMAND --help` lists a command's flags.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"{PROGRAM} {build_version()}")
    commands = parser.add_subparsers(title="commands", metavar="COMMAND")
    for name, (_, summary) in COMMANDS.items():
        commands.add_parser(name, help=summary, add_help=False)
    return parser


def _report_error(command: str, message: str, status: int) -> int:
    sys.stderr.write(f"{command}: {one_line(message)}\n")
    return status


if __name__ == "__main__":
    sys.exit(main())
