"""Runs a command in a network that the nodes of KUBECONFIG's cluster can reach.

python -m tests.cluster.enter COMMAND…

For `make cluster` that is the control plane's network namespace, otherwise the current one.
"""

import os
import sys
from pathlib import Path

from tests.cluster import programs
from tests.cluster.config import CONTROL_PLANE, Config


def main(*args: str) -> None:
    environment, command = dict(os.environ), list(args)
    kubeconfig = Path(os.environ.get("KUBECONFIG", "")).absolute()
    config = Config.from_environment(name=kubeconfig.parent.name)
    if kubeconfig == config.kubeconfig:
        config = programs.find(config)
        environment, command = config.environment(), config.inside(CONTROL_PLANE, *args)
    os.execvpe(command[0], command, environment)  # noqa: S606 - the caller's own command


if __name__ == "__main__":
    main(*sys.argv[1:])
