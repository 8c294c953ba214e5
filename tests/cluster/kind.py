"""A kind cluster whose workers look like GPU nodes, with the chart and the specification on it."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from tests.cluster.cluster import NAMESPACE, RELEASE
from tests.cluster.config import ClusterUnavailable, Config
from tests.cluster.gpu_nodes import label_gpu_nodes

NAME: Final = "gpustack-delivery"
_REPOSITORY: Final = "docker.io/gpustack/gpustack-delivery"
_WORKERS: Final = 3
"""An NVIDIA node, an AMD node, and one without accelerators for everything else."""


class KindCluster:
    """The cluster. Every method raises `ClusterUnavailable` when a program is missing or fails."""

    def __init__(self, config: Config, checkout: Path) -> None:
        config = replace(config, path=os.environ.get("PATH", os.defpath))
        if not shutil.which("docker") or not config.succeeds("docker", "info"):
            raise ClusterUnavailable("a kind cluster needs a running Docker: `docker info` fails")
        for program in ("kind", "kubectl", "helm"):
            if not shutil.which(program):
                raise ClusterUnavailable(f"a kind cluster needs {program} on PATH")
        self.kubeconfig = config.downloads / "kind.kubeconfig"
        self._run = config.run
        self._checkout = checkout
        self._kubeconfig_flag = f"--kubeconfig={self.kubeconfig}"

    def create(self) -> None:
        """Create it unless it runs, write its kubeconfig, and make GPU nodes of two workers."""
        self.kubeconfig.parent.mkdir(parents=True, exist_ok=True)
        flags = (f"--name={NAME}", self._kubeconfig_flag)
        if NAME in self._run("kind", "get", "clusters").split():
            self._run("kind", "export", "kubeconfig", *flags)
        else:
            nodes = [{"role": role} for role in ("control-plane", *["worker"] * _WORKERS)]
            cluster = {"kind": "Cluster", "apiVersion": "kind.x-k8s.io/v1alpha4", "nodes": nodes}
            self._run("kind", "create", "cluster", *flags, "--config=-", stdin=json.dumps(cluster))
        kubectl = partial(self._run, "kubectl", self._kubeconfig_flag)
        workers = "--selector=!node-role.kubernetes.io/control-plane"
        names = kubectl("get", "nodes", workers, "--output=jsonpath={.items[*].metadata.name}")
        gpu_nodes = names.split()[:2]
        label_gpu_nodes(kubectl, gpu_nodes)
        for node, resource in zip(gpu_nodes, ("nvidia.com/gpu", "amd.com/gpu"), strict=True):
            kubectl("taint", "node", node, "--overwrite", f"{resource}=present:NoSchedule")

    def install(self) -> None:
        """Build the image and install the chart; a changed image has a new tag, and rolls out."""
        image_id = self._run("docker", "build", "--quiet", self._checkout).strip()
        tag = f"kind-{image_id.removeprefix('sha256:')[:12]}"
        self._run("docker", "tag", image_id, f"{_REPOSITORY}:{tag}")
        self._run("kind", "load", "docker-image", f"{_REPOSITORY}:{tag}", f"--name={NAME}")
        chart = (RELEASE, self._checkout / "chart", f"--set=image.tag={tag}")
        flags = ("-n", NAMESPACE, "--create-namespace", "--wait", "--timeout=10m")
        self._run("helm", self._kubeconfig_flag, "upgrade", "--install", *chart, *flags)

    def run_specification(self, pytest_args: Sequence[str]) -> bool:
        """Run the target `cluster` on it; say whether it passed."""
        command = [sys.executable, "-m", "pytest", "spec_tests", "--tb=no", "-rN"]
        command += ["--target=cluster", "--manifest", "conformance/gpustack-delivery.toml"]
        if not any(arg.startswith("--hub-address") for arg in pytest_args):
            command.append(f"--hub-address={self._gateway()}")
        environment = {**os.environ, "KUBECONFIG": str(self.kubeconfig)}
        return not subprocess.call([*command, *pytest_args], cwd=self._checkout, env=environment)  # noqa: S603 - our own suite

    def _gateway(self) -> str:
        """Return this machine's IPv4 address in the nodes' Docker network."""
        gateways = "--format={{range .IPAM.Config}}{{.Gateway}} {{end}}"
        for address in self._run("docker", "network", "inspect", "kind", gateways).split():
            with suppress(OSError), socket.socket() as probe:
                probe.bind((address, 0))
                return address
        raise ClusterUnavailable(
            "this machine has no address in Docker's network `kind`, as with Docker Desktop or "
            "rootless Docker; name one that containers reach: PYTEST_ARGS='--hub-address ADDRESS'"
        )
