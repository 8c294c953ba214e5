"""Checks, inside the cgroup v2 virtual machine of `guest.py`, that a node can run a container.

Kubernetes is too slow under QEMU, so the checks test kubelet's requirements directly.
"""

import os
import platform
import sys
from pathlib import Path
from typing import Final

from tests.cluster import control_plane, nodes
from tests.cluster.config import NEWEST, ClusterUnavailable, Config

_CONTROLLERS: Final = {"cpu", "cpuset", "memory", "pids"}
"""The cgroup controllers without which kubelet exits."""
_MEMORY_LIMIT: Final = 64 << 20
_STAND_INS: Final = {
    "kubeadm": "true",
    "kube-apiserver": f"echo Kubernetes v{NEWEST}.0",
    "kubelet": f"echo Kubernetes v{NEWEST}.0",
    "kube-proxy": "exec sleep infinity",
}


def main(folder: Path) -> None:
    """Start a node, check it and stop it."""
    for program, script in _STAND_INS.items():
        (folder / program).write_text(f"#!/bin/sh\n{script}\n")
        (folder / program).chmod(0o755)
    config = Config("guest", NEWEST, folder, f"{folder}:{os.environ['PATH']}")
    _check_host(config)
    (config.disk(1) / "lib" / "containerd").mkdir(parents=True)  # no image is needed
    control_plane.connect(config)
    nodes.start_containerd(config, 1, [])
    _check_node(config)
    nodes.stop(config, 1)
    control_plane.stop(config)
    _check("the node's cgroups are removed", ok=not list(Path("/sys/fs/cgroup").glob("guest-*")))


def _check_host(config: Config) -> None:
    """Check that the VM has cgroup v2, a login session and systemd-resolved's resolv.conf."""
    sys.stdout.write(f"Linux {platform.release()}\n")
    for program in ("systemctl", "containerd"):
        sys.stdout.write(config.run(program, "--version").splitlines()[0] + "\n")
    _check("the host has cgroup v2", ok=Path("/sys/fs/cgroup/cgroup.controllers").exists())
    _check("this is a login session", ok="XDG_RUNTIME_DIR" in os.environ)
    _check("resolv.conf is in /run", ok=Path("/etc/resolv.conf").resolve().is_relative_to("/run"))


def _check_node(config: Config) -> None:
    # This makes systemd apply its own settings to the cgroup tree again.
    config.run("systemctl", "daemon-reload")
    enter = nodes.enter(config, 1)
    enabled = config.run(*enter, "cat", "/sys/fs/cgroup/cgroup.subtree_control").split()
    _check("the node hands kubelet's controllers on", ok=_CONTROLLERS.issubset(enabled))
    _check("it has a resolv.conf", ok=config.succeeds(*enter, "cat", "/etc/resolv.conf"))

    config.run(*enter, "mount", "--mkdir", "--bind", "/", "/run/rootfs")
    limit = (f"--memory-limit={_MEMORY_LIMIT}", "--cgroup=/pod")
    container = ("--rootfs", "/run/rootfs", "pod", "/bin/sleep", "infinity")
    config.run(*enter, "ctr", "run", "--detach", "--null-io", *limit, *container)
    found = config.run(*enter, "cat", "/sys/fs/cgroup/pod/memory.max")
    _check("a container has its memory limit", ok=int(found) == _MEMORY_LIMIT)
    answer = config.run(
        *enter, "ctr", "task", "exec", "--exec-id=exec", "pod", "/bin/echo", "hello"
    )
    _check("a command runs in it, as for kubectl exec", ok=answer == "hello\n")


def _check(what: str, *, ok: bool) -> None:
    if not ok:
        sys.exit(f"FAILED: {what}")
    sys.stdout.write(f"ok: {what}\n")


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]))
    except ClusterUnavailable as error:
        sys.exit(f"FAILED: {error}")
