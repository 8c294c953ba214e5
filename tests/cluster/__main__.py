"""Manages a local Kubernetes cluster with this checkout installed.

`up` creates it, installs the chart and delivers a model to Pods on two nodes. `down` stops it and
deletes its data.

The exit status is 2 if a prerequisite is missing.
"""

import os
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from rich.console import Console

from conformance.demo.screen import Screen
from gpustack_delivery.terminal import Parser
from spec_tests.waiting import WaitTimeout
from tests.cluster import guest, kind, programs
from tests.cluster.cluster import Cluster
from tests.cluster.config import ClusterUnavailable, Config, ProgramFailed
from tests.cluster.demo import ClusterDemo

ROOT = Path(__file__).parents[2]


def main() -> int:
    """Run a command; return 0, 1 for a failed check, or 2 for a missing prerequisite."""
    parser = Parser(prog="python -m tests.cluster", description=__doc__)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    commands.add_parser("up", help="build it and deliver a model").set_defaults(run=_up)
    commands.add_parser("down", help="stop it and delete its data").set_defaults(run=_down)
    commands.add_parser("kind", help="the specification on kind").set_defaults(run=_kind)
    commands.add_parser("setup", help="install its Debian packages").set_defaults(run=_setup)
    cgroup_v2 = commands.add_parser("cgroup-v2", help="start a node in an emulated Debian 13")
    cgroup_v2.set_defaults(run=_cgroup_v2)
    serve = commands.add_parser("serve", help="put a folder on its hub, in place of the last one")
    serve.add_argument("repository", metavar="ORG/NAME")
    serve.add_argument("folder", type=Path)
    serve.set_defaults(run=_serve)
    arguments = vars(parser.parse_args())
    try:
        status: int = arguments.pop("run")(Config.from_environment(), **arguments)
    except (ClusterUnavailable, WaitTimeout) as error:
        sys.stderr.write(f"cluster: {error}\n")
        return 2
    return status


def _up(config: Config) -> int:
    cluster = Cluster(programs.find(config))
    return 0 if ClusterDemo(cluster, Screen(Console(highlight=False))).run(ROOT) else 1


def _down(config: Config) -> int:
    Cluster(programs.find(config)).stop()
    sys.stdout.write(f"deleted; binaries and images stay cached in {config.downloads}\n")
    return 0


def _serve(config: Config, repository: str, folder: Path) -> int:
    if not config.kubeconfig.exists():
        raise ClusterUnavailable("there is none: run `make cluster` first")
    if not folder.is_dir() or not re.fullmatch(r"[\w.-]+/[\w.-]+", repository):
        raise ClusterUnavailable("serve takes ORG/NAME and a folder that exists")
    url = Cluster(programs.find(config)).serve_models(f"{repository}={folder.absolute()}")
    sys.stdout.write(f"the hub {url} has {repository}\n")
    return 0


def _setup(config: Config) -> int:
    """Install missing packages. After a failure the tests still start, and list what they skip."""
    try:
        _install(config, {})
    except ProgramFailed as error:
        sys.stderr.write(f"cluster: {error}\n")
    return 0


def _install(config: Config, extra: Mapping[str, str]) -> None:
    if packages := programs.install(config, extra):
        sys.stdout.write(f"installed for the cluster: {' '.join(packages)}\n")


def _cgroup_v2(config: Config) -> int:
    _install(config, guest.HOST_PACKAGES)
    return 0 if guest.run(programs.find(config), ROOT) else 1


def _kind(config: Config) -> NoReturn:
    cluster = kind.KindCluster(config, ROOT)
    sys.stdout.write("A few minutes of set-up, then two to three hours of tests by default.\n")
    cluster.create()
    cluster.restore()
    cluster.install()
    sys.stdout.write(
        f"The cluster stays: export KUBECONFIG={shlex.quote(str(cluster.kubeconfig))}\n"
        f"To remove it: kind delete cluster --name {cluster.name}\n"
    )
    sys.stdout.flush()
    cluster.run_specification(shlex.split(os.environ.get("PYTEST_ARGS", "")))


if __name__ == "__main__":
    sys.exit(main())
