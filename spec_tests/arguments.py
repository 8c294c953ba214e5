"""The command-line arguments that the `conformance` command and the cluster runner share.

This module imports only the standard library, because the command loads it before it has checked
that the suite's dependencies are installed.
"""

import argparse
import os
from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).resolve().parent


def cluster_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of a run on a cluster."""
    parser.add_argument(
        "--privileged",
        action="store_true",
        help="with --cluster: allow privileged Pods on its nodes, and stopping its programs",
    )
    parser.add_argument(
        "--part",
        choices=("plugin", "worker"),
        help="with --privileged: only the tests of one program",
    )
    parser.add_argument(
        "--hub-address",
        metavar="ADDRESS",
        help="with --cluster: this machine's address, as the nodes reach it",
    )
    parser.add_argument(
        "--restore",
        action="store_true",
        help="with --cluster: test nothing, only put it back as it was before a killed run",
    )


def pytest_arguments(target: str, manifest: Path) -> list[str]:
    """Return the arguments with which pytest runs the suite, wherever that is installed."""
    argv = ["-c", os.devnull, "--rootdir", str(_PACKAGE.parent), "--confcutdir", str(_PACKAGE)]
    argv += ["-p", "xdist.plugin", "-p", "spec_tests.plugin", "-p", "no:cacheprovider"]
    argv += ["--import-mode=importlib", "-q", "--no-header", "--tb=no", "-rN", "-W", "ignore"]
    return [*argv, "--target", target, "--manifest", str(manifest.absolute()), str(_PACKAGE)]
