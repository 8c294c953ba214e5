"""An installation whose plugins a stand-in for `kubectl exec` reaches; the emulator has no exec."""

import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.plugin_pods import PluginPod
from spec_tests.targets.loopback import free_port
from tests.unit.installed.installation import API, NAMESPACE, Installation, installed

NODES = ("node-a", "node-b")
# The file `NODE.sh` runs first, so that a test can stage a fault.
KUBECTL = """#!/bin/bash
node=${{4#gpustack-delivery-model-manager-}}
echo "$node" >> "{folder}/calls"
while [ "$1" != gpustack-delivery ]; do shift; done
shift
export MODEL_MANAGER_CACHE_ROOT="{folder}/$node"
[ -e "{folder}/$node.sh" ] && . "{folder}/$node.sh"
exec "{python}" -m gpustack_delivery "$@"
"""


@dataclass
class Done:
    status: int
    out: str
    err: str

    @property
    def items(self) -> list[dict]:
        return json.loads(self.out)["items"]


@dataclass
class Fleet:
    env: Installation
    folder: Path

    def run(self, *words: object, status: int = 0) -> Done:
        """Run a command, and assert its exit status."""
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
            done = Done(main(list(map(str, words))), out.getvalue(), err.getvalue())
        assert done.status == status, done
        return done

    def stage(self, node: str, script: str) -> None:
        """Have kubectl run a script before each command on a node."""
        (self.folder / f"{node}.sh").write_text(script)

    def calls(self) -> list[str]:
        """Return the nodes that were reached since the last call."""
        calls = (self.folder / "calls").read_text().split()
        (self.folder / "calls").write_text("")
        return sorted(calls)

    def reset(self) -> None:
        for node in NODES:
            self.stage(node, "")
        (self.folder / "calls").write_text("")

    def holders(self, digest: str) -> list[str]:
        """Return the nodes on whose disks a model is published."""
        return [one for one in NODES if (self.folder / one / "published" / digest[7:]).exists()]

    def until_reported(self, digest: str, node: str, *, referenced: bool = False) -> None:
        def is_reported() -> bool:
            status = self.env.cluster.client.get(API, "NodeModelStore", node)["status"]
            return any(
                (one["digest"], one["state"], one.get("referenced", False))
                == (digest, "Ready", referenced)
                for one in status.get("models", ())
            )

        self.env.until(is_reported, "the node reports the model")


@contextmanager
def open_fleet(folder: Path) -> Iterator[Fleet]:
    values = {"modelManager": {"port": free_port()}}  # for peer sync
    with installed(values) as env, pytest.MonkeyPatch.context() as patch:
        client = env.cluster.client
        for name in NODES:
            node = env.cluster.add_node(name)
            env.embedded.start_plugin(node)
            (folder / name).symlink_to(node.cache_root)

        def are_ready() -> bool:
            pods = client.list("v1", "Pod", namespace=NAMESPACE)
            stores = client.list(API, "NodeModelStore")
            ready = {one.node for one in map(PluginPod.from_wire, pods) if one.ready}
            return (
                ready
                == {one["metadata"]["name"] for one in stores if one.get("status")}
                == {*NODES}
            )

        env.until(are_ready, "the plugins are ready")
        (folder / "kubectl").write_text(KUBECTL.format(folder=folder, python=sys.executable))
        (folder / "kubectl").chmod(0o755)
        patch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        patch.setenv("KUBECONFIG", str(env.cluster.kubeconfig()))
        yield Fleet(env, folder)


def model(folder: Path, seed: int, size_bytes: int = 3 << 20) -> dict[str, bytes]:
    """Write a model that differs with the seed into a folder, and return its files."""
    noise = Random(seed).randbytes  # noqa: S311 - test data
    files = {"config.json": b'{"seed": %d}' % seed, "empty.txt": b""}
    files |= {"deep/é.safetensors": noise(size_bytes), "model.safetensors": noise(size_bytes)}
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)
    return files


def killed(*words: object, at: int) -> None:
    """Run a command, and kill it with its children after that many requests to the API server."""
    program = f"""
import itertools, os, signal, sys
from gpustack_delivery.__main__ import main
from gpustack_delivery.kube.client import KubeClient
calls, send = itertools.count(1), KubeClient._send
def dying(*arguments, **options):
    response = send(*arguments, **options)
    if next(calls) == {at}:
        os.killpg(0, signal.SIGKILL)
    return response
KubeClient._send = dying
main(sys.argv[1:])
"""
    command = [sys.executable, "-c", program, *map(str, words)]
    done = subprocess.run(command, process_group=0, timeout=120, check=False)  # noqa: S603 - our own program
    assert done.returncode == -signal.SIGKILL
