"""Forks plugin processes in a private mount namespace.

    unshare --mount --propagation private python -m tests.soak.launcher KUBELET_DIR CACHE_ROOT

It mounts a small tmpfs on the cache root, imports the plugin once, and then answers JSON commands
from stdin, one per line. Each plugin is a fork that runs `gpustack-delivery model-manager`. Small
pieces, short timeouts, the hooks of `steps` and mutants are patched into the fork only. The
mounts vanish with the namespace when this process exits.
"""

import ctypes
import importlib
import json
import os
import signal
import subprocess
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.decisions.node import collection
from gpustack_delivery.host import kernel
from gpustack_delivery.host.linux import KernelMounts
from gpustack_delivery.node import attempts
from gpustack_delivery.store.files import delete_tree
from gpustack_delivery.store.workers import Workers
from tests.soak.mutants import MUTANTS
from tests.soak.steps import KillPlan, StepCounter

PIECE: Final = 64 << 10
CHECKPOINT: Final = 128 << 10
CACHE_BYTES: Final = 12 << 20
ABANDONED_SECONDS: Final = 1.0
_PR_SET_PDEATHSIG: Final = 1
Message = dict[str, Any]


class Launcher:
    """Runs at most one plugin and one other command at a time."""

    def __init__(self, kubelet: Path, cache: Path) -> None:
        self._kubelet = kubelet
        self._cache = cache
        self._child = 0
        self._status = 0
        self._other = 0

    def start(self, command: Message) -> Message:
        """Fork a plugin."""
        self._child = os.fork()
        if self._child == 0:
            self._run("model-manager", command)
        return {"pid": self._child}

    def begin(self, command: Message) -> Message:
        """Fork another command, such as `import`."""
        self._other = os.fork()
        if self._other == 0:
            self._run(command["program"], command)
        return {}

    def end(self, _: Message) -> Message:
        """Wait for the command that `begin` has forked."""
        return {"status": os.waitpid(self._other, 0)[1]}

    def poll(self, _: Message) -> Message:
        """Return whether the plugin still runs."""
        if self._child:
            ended, status = os.waitpid(self._child, os.WNOHANG)
            if ended:
                self._child = 0
                self._status = status
        return {"running": bool(self._child), "status": self._status}

    def unmount(self, _: Message) -> Message:
        """Unmount everything below the kubelet directory, as a power cut does."""
        for mount in reversed(KernelMounts().table()):
            if mount.target.is_relative_to(self._kubelet):
                kernel.unmount(mount.target, detach=True)
        return {}

    def clear(self, _: Message) -> Message:
        """Empty the cache."""
        for path in self._cache.iterdir():
            delete_tree(path)
        return {}

    def _run(self, program: str, command: Message) -> None:
        """Run a program in the forked child; never returns."""
        status = 70
        try:
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # no plugin outlives us
            log = os.open(command["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(os.open(command["output"], os.O_WRONLY | os.O_CREAT | os.O_APPEND), 1)
            os.dup2(log, 2)
            Workers.__init__.__kwdefaults__ = {
                "piece_bytes": PIECE,
                "buffer_pieces": 1,
                "checkpoint_bytes": CHECKPOINT,
            }
            collection.GRACE_SECONDS = 0.0  # type: ignore[misc]
            if command["abandons"]:
                attempts.ABANDONED_SECONDS = ABANDONED_SECONDS  # type: ignore[misc]
            journal = Path(command["journal"]) if command["journal"] else None
            plan = KillPlan(command["step"], command["occurrence"], command["seconds"])
            watched = (self._cache, self._kubelet)
            if command["mutant"]:
                MUTANTS[command["mutant"]].apply(pytest.MonkeyPatch())
            StepCounter(plan, watched, Path(command["trace"]), journal).install()
            status = main([program, *command["arguments"]])
        finally:
            os._exit(status)


def serve(kubelet: Path, cache: Path) -> None:
    """Execute commands from stdin until it is closed."""
    size = f"size={CACHE_BYTES},mode=0755"
    subprocess.run(["mount", "-t", "tmpfs", "-o", size, "soak", str(cache)], check=True)  # noqa: S603, S607 - fixed arguments
    for module in ("gpustack_delivery.node.process", "kubernetes.config.kube_config"):
        importlib.import_module(module)  # once, for all forks
    launcher = Launcher(kubelet, cache)
    handlers: dict[str, Callable[[Message], Message]] = {
        "start": launcher.start,
        "begin": launcher.begin,
        "end": launcher.end,
        "poll": launcher.poll,
        "unmount": launcher.unmount,
        "clear": launcher.clear,
    }
    # Nothing here has a thread; the modules that warn about forks with threads load none yet.
    warnings.simplefilter("ignore", DeprecationWarning)
    for line in sys.stdin:
        command = json.loads(line)
        sys.stdout.write(json.dumps(handlers[command["name"]](command)) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    serve(Path(sys.argv[1]), Path(sys.argv[2]))
