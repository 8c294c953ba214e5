#!/usr/bin/env python
"""Runs our programs on the suite's clock: `clocked.py SOCKET COMMAND FLAGS…`.

COMMAND is `worker` or `model-manager` with its usual flags. This file is not in the image, so a
production plugin always uses the system clock.
"""

import importlib
import sys
from pathlib import Path
from typing import Final

from emulator.clock_service import RemoteClock
from gpustack_delivery.errors import DeliveryError
from gpustack_delivery.terminal import Parser

PROGRAMS: Final = {
    "model-manager": "gpustack_delivery.cli.processes.model_manager",
    "worker": "gpustack_delivery.cli.processes.worker",
}


def main(arguments: list[str]) -> int:
    """Run one of the product's programs on a clock served at a socket; return its exit status."""
    parser = Parser(prog="clocked.py", description="Run it on a served clock.")
    parser.add_argument("socket", type=Path, help="where the clock is served")
    parser.add_argument("program", choices=PROGRAMS)
    args = parser.parse_args(arguments[:2])
    flags = arguments[2:]
    program = importlib.import_module(PROGRAMS[args.program])
    flag_parser = Parser(prog=f"clocked.py SOCKET {args.program}")
    program.add_arguments(flag_parser)
    try:
        clock = RemoteClock(args.socket)
    except OSError as error:
        parser.error(f"no clock is served at {args.socket}: {error.strerror}")
    try:
        return int(program.run(flag_parser.parse_args(flags), clock))
    except DeliveryError as error:
        parser.error(str(error))
    finally:
        clock.close()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
