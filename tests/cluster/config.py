"""A cluster's names, paths and process management.

The control plane and each node are "machines", each with its own network namespace. Cluster
addresses exist only inside those namespaces.
"""

import os
import signal
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests import progress
from tests.cluster.waiting import eventually

SERVICES: Final = "10.96.0.0/16"
CONTROL_PLANE: Final = "control-plane"
NEWEST: Final = "1.34"
OLDEST: Final = "1.29"


class ClusterUnavailable(Exception):
    """This host cannot run a cluster; the message says what is missing."""


class ProgramFailed(ClusterUnavailable):
    """A program failed; the message has the last lines of its output."""


def last_lines(log: Path) -> str:
    """Return the end of a log, for an error message."""
    lines = log.read_text(errors="replace").splitlines() if log.exists() else []
    return "\n    ".join([f"The end of {log}:", *(line[:500] for line in lines[-5:])])


@dataclass(frozen=True, slots=True)
class Config:
    """One cluster's configuration. `downloads` caches binaries and images for all clusters."""

    name: str
    kubernetes: str
    downloads: Path
    path: str = ""
    """PATH for the cluster's programs."""
    cni_plugins: str = ""
    """The folder of the CNI plugins."""

    @classmethod
    def from_environment(cls, **overrides: str) -> Config:
        """Read the CLUSTER_ variables; keyword arguments override them."""
        args = {
            "name": os.environ.get("CLUSTER_NAME") or "delivery",
            "kubernetes": os.environ.get("CLUSTER_KUBERNETES") or NEWEST,
            **overrides,
        }
        cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
        folder = os.environ.get("CLUSTER_FOLDER") or Path(cache, "gpustack-delivery-cluster")
        return cls(downloads=Path(folder).absolute(), **args)

    @property
    def folder(self) -> Path:
        """The folder with this cluster's data."""
        return self.downloads / "clusters" / self.name

    @property
    def certificates(self) -> Path:
        """The folder with the control plane's certificates, keys and kubeconfigs."""
        return self.folder / "pki"

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig for clients on the host."""
        return self.folder / "kubeconfig"

    @property
    def registries(self) -> Path:
        """The folder of containerd's registry configuration, which it reads at each pull."""
        return self.folder / "registries"

    @property
    def server(self) -> str:
        """The control plane's address."""
        return "10.90.0.1"

    def address(self, node: int) -> str:
        return f"10.90.0.{10 + node}"

    def network(self, machine: str) -> Path:
        """Return a machine's network namespace."""
        return Path("/run/netns", f"{self.name}-{machine}")

    def disk(self, node: int) -> Path:
        """Return the folder that a node keeps across restarts."""
        return self.folder / "nodes" / str(node)

    def environment(self) -> dict[str, str]:
        """Return the environment of the cluster's programs."""
        own = {"PATH": self.path, "KUBECONFIG": str(self.certificates / "super-admin.conf")}
        return {**os.environ, **own}

    def inside(self, machine: str, *command: str | Path) -> list[str]:
        """Wrap a command to run in a machine's network namespace."""
        return ["nsenter", f"--net={self.network(machine)}", *map(str, command)]

    def run(self, *command: str | Path, stdin: str = "", what: str = "") -> str:
        """Run a program and return its output; if it takes long, show `what` or the command.

        Raises:
            ProgramFailed: its exit status is not 0.
        """
        args = [str(arg) for arg in command]
        what = what or " ".join(
            [arg for arg in args if "/" not in arg and not arg.startswith("-")][:3]
        )
        done = progress.run(what, args, stdin=stdin, env=self.environment())
        if done.returncode:
            output = " / ".join((done.stderr or done.stdout).strip().splitlines()[-3:])
            raise ProgramFailed(f"{' '.join(args[:6])} … failed: {output}")
        return done.stdout

    def succeeds(self, *command: str | Path) -> bool:
        """Return whether a program exits with status 0."""
        try:
            self.run(*command)
        except ProgramFailed:
            return False
        return True

    def start(
        self,
        name: str,
        machine: str,
        command: list[str],
        extra_env: Mapping[str, str] | None = None,
    ) -> None:
        """Start a detached daemon, unless it is already running.

        Raises:
            ProgramFailed: it ended at once.
        """
        if self.pid(name, machine):
            return
        log = os.open(self._log(name), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        try:
            # The argument `setsid` fails on Pythons built for an old C library, as conda's are.
            pid = os.posix_spawnp(
                "setsid",
                ["setsid", *command],
                {**self.environment(), **(extra_env or {})},
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_DUP2, log, 1),
                    (os.POSIX_SPAWN_DUP2, log, 2),
                ],
            )
        finally:
            os.close(log)
        (self.folder / f"{name}.pid").write_text(str(pid))

        def runs() -> int:
            ended, _ = os.waitpid(pid, os.WNOHANG)
            if ended:
                raise self._ended(name)
            return self.pid(name, machine)

        eventually(runs, f"{name} runs")

    def require_running(self, name: str, machine: str) -> int:
        """Return the PID of a daemon that was started.

        Raises:
            ProgramFailed: it has ended.
        """
        pid = self.pid(name, machine)
        if not pid:
            raise self._ended(name)
        return pid

    def _ended(self, name: str) -> ProgramFailed:
        return ProgramFailed(f"{name} has ended. {last_lines(self._log(name))}")

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def pid(self, name: str, machine: str) -> int:
        """Return a daemon's PID, or 0 if it is not running.

        PIDs are reused, so the process must also be in the machine's network namespace.
        """
        try:
            pid = int((self.folder / f"{name}.pid").read_text())
            own = Path("/proc", str(pid), "ns", "net").samefile(self.network(machine))
        except OSError, ValueError:
            return 0
        return pid if own else 0

    def kill(self, name: str, machine: str) -> None:
        """Kill a daemon, if it is running, and wait for it to exit."""
        if pid := self.pid(name, machine):
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: not self.pid(name, machine), f"{name} ends")
        (self.folder / f"{name}.pid").unlink(missing_ok=True)
