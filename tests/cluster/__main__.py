"""A real Kubernetes on this machine, with this checkout installed on it.

`up` builds it, installs the chart and delivers a model to Pods on two nodes. `down` ends it and
deletes what it stored.

What is missing for it is said in one line, with exit status 2.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path

from rich.console import Console

from conformance.demo.screen import Screen
from gpustack_delivery.terminal import Parser
from tests.cluster import kind, programs
from tests.cluster.cluster import Cluster
from tests.cluster.config import CannotBuild, Config, ProgramFailed
from tests.cluster.story import Story

ROOT = Path(__file__).parents[2]


def main() -> int:
    """Run one command; return 0, 1 for a broken promise, or 2 for what cannot be done here."""
    parser = Parser(prog="python -m tests.cluster", description=__doc__)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    commands.add_parser("up", help="build it and deliver a model").set_defaults(run=_up)
    commands.add_parser("down", help="end it and delete what it stored").set_defaults(run=_down)
    commands.add_parser("kind", help="the specification on kind").set_defaults(run=_kind)
    commands.add_parser("setup", help="install what Debian has for it").set_defaults(run=_setup)
    arguments: argparse.Namespace = parser.parse_args()
    try:
        status: int = arguments.run(Config.from_environment())
    except CannotBuild as error:
        sys.stderr.write(f"cluster: {error}\n")
        return 2
    return status


def _up(config: Config) -> int:
    cluster = Cluster(programs.find(config))
    return 0 if Story(cluster, Screen(Console(highlight=False))).tell(ROOT) else 1


def _down(config: Config) -> int:
    Cluster(programs.find(config)).stop()
    sys.stdout.write(f"gone; programs and images for the next one stay in {config.downloads}\n")
    return 0


def _setup(config: Config) -> int:
    """Say what was installed; where nothing can be, the tests say what they miss."""
    with suppress(ProgramFailed):
        if packages := programs.install(config):
            sys.stdout.write(f"installed for the cluster: {' '.join(packages)}\n")
    return 0


def _kind(config: Config) -> int:
    cluster = kind.KindCluster(config, ROOT)
    cluster.create()
    cluster.install()
    sys.stdout.write(
        f"The cluster stays: export KUBECONFIG={shlex.quote(str(cluster.kubeconfig))}\n"
        f"To remove it: kind delete cluster --name {kind.NAME}\n"
    )
    sys.stdout.flush()
    return 0 if cluster.run_specification(shlex.split(os.environ.get("PYTEST_ARGS", ""))) else 1


if __name__ == "__main__":
    sys.exit(main())
