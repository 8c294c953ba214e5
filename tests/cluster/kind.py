"""Creates a kind cluster with fake GPU nodes, installs the chart and runs the conformance suite."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from typing import Final, NoReturn

from emulator.contracts import Json
from spec_tests.targets.cluster.installed import JOURNAL
from spec_tests.targets.cluster.node import IMAGE
from tests.cluster.cluster import NAMESPACE, RELEASE
from tests.cluster.config import ClusterUnavailable, Config, ProgramFailed
from tests.cluster.gpu_nodes import label_gpu_nodes
from tests.cluster.waiting import eventually

_REPOSITORY: Final = "localhost/gpustack-delivery"
_CONTROL_PLANE: Final = "node-role.kubernetes.io/control-plane"
_WORKERS: Final = 3
"""The number of worker nodes: one NVIDIA, one AMD, and one without accelerators."""


def node_image(environment: Mapping[str, str]) -> str:
    """Return the node image that the user has chosen, or "" for kind's default."""
    version = environment.get("CLUSTER_KUBERNETES", "").removeprefix("v")
    if image := environment.get("KIND_IMAGE", ""):
        return image
    if version and not re.fullmatch(r"\d+\.\d+\.\d+", version):
        raise ClusterUnavailable(
            f"kind's images have a whole version, such as 1.34.3, and CLUSTER_KUBERNETES "
            f"is {version}: the notes of your kind release list them"
        )
    return version and f"kindest/node:v{version}"


def api_server_addresses(nodes: Sequence[Json]) -> list[str]:
    """Return the addresses from which the control plane's node may reach a Pod."""
    found = []
    for node in nodes:
        if _CONTROL_PLANE in node["metadata"]["labels"]:
            own = [each for each in node["status"]["addresses"] if each["type"] == "InternalIP"]
            found += [str(ip_network(each["address"])) for each in own]
            # Its address in the Pods' network is the first of its range.
            found += [str(ip_network(ip_network(c)[1])) for c in node["spec"].get("podCIDRs", ())]
    return found


class KindCluster:
    """A kind cluster. Every method raises `ClusterUnavailable` if a program is missing or fails."""

    def __init__(self, config: Config, checkout: Path) -> None:
        config = replace(config, path=os.environ.get("PATH", os.defpath))
        if not shutil.which("docker") or not config.succeeds("docker", "info"):
            raise ClusterUnavailable("a kind cluster needs a running Docker: `docker info` fails")
        for program in ("kind", "kubectl", "helm"):
            if not shutil.which(program):
                raise ClusterUnavailable(f"a kind cluster needs {program} on PATH")
        self.name = f"gpustack-{config.name}"
        file = "kind" if config.name == "delivery" else f"kind-{config.name}"
        self.kubeconfig = config.downloads / f"{file}.kubeconfig"
        self._run, self._succeeds = config.run, config.succeeds
        self._checkout = checkout
        self._node_image = node_image(os.environ)
        self._kubeconfig_flag = f"--kubeconfig={self.kubeconfig}"

    def create(self) -> None:
        """Create or reuse the cluster, write its kubeconfig, and mark two nodes as GPU nodes."""
        self.kubeconfig.parent.mkdir(parents=True, exist_ok=True)
        flags = (f"--name={self.name}", self._kubeconfig_flag)
        if self.name in self._run("kind", "get", "clusters").split():
            self._check_existing()
            self._run("kind", "export", "kubeconfig", *flags)
            # After `docker start` it refuses even its administrator for a while.
            ready = ("kubectl", self._kubeconfig_flag, "get", "--raw=/readyz")
            eventually(lambda: self._succeeds(*ready), "the API server is ready")
        else:
            nodes = [{"role": role} for role in ("control-plane", *["worker"] * _WORKERS)]
            cluster = {"kind": "Cluster", "apiVersion": "kind.x-k8s.io/v1alpha4", "nodes": nodes}
            image = [f"--image={self._node_image}"] if self._node_image else []
            create = ("kind", "create", "cluster", *flags, *image, "--config=-")
            self._show("Creating the cluster", *create, stdin=json.dumps(cluster))
        kubectl = self._kubectl
        workers = f"--selector=!{_CONTROL_PLANE}"

        def names() -> list[str]:
            shown = "--output=jsonpath={.items[*].metadata.name}"
            found = kubectl("get", "nodes", workers, shown).split()
            return sorted(found) if len(found) >= _WORKERS else []

        # kind may return before a node has registered; the next run must choose the same two.
        gpu_nodes = eventually(names, "every node has registered")[:2]
        label_gpu_nodes(kubectl, gpu_nodes)
        for node, resource in zip(gpu_nodes, ("nvidia.com/gpu", "amd.com/gpu"), strict=True):
            kubectl("taint", "node", node, "--overwrite", f"{resource}=present:NoSchedule")

    def install(self) -> None:
        """Build the image and install the chart; a changed image has a new tag, and rolls out."""
        with tempfile.TemporaryDirectory() as folder:
            id_file = Path(folder, "image")
            self._show(
                "Building the image", "docker", "build", f"--iidfile={id_file}", self._checkout
            )
            image_id = id_file.read_text("ascii").strip()
        tag = f"kind-{image_id.removeprefix('sha256:')[:12]}"
        self._run("docker", "tag", image_id, f"{_REPOSITORY}:{tag}")
        load = ("kind", "load", "docker-image", f"--name={self.name}")
        self._show("Loading the image", *load, f"{_REPOSITORY}:{tag}")
        # If Docker lacks the test Pods' image, or some of its platforms, the nodes pull it.
        with suppress(ProgramFailed):
            self._run("docker", "image", "inspect", IMAGE)
            self._show("Loading the image of the test Pods", *load, IMAGE)
        chart = self._checkout / "chart"
        # Helm installs CRDs once, and never upgrades them.
        self._kubectl("apply", "--server-side", "--force-conflicts", "-f", str(chart / "crds"))
        # The suite reads each plugin's metrics through the API server, and kind enforces policies.
        nodes = json.loads(self._kubectl("get", "nodes", "--output=json"))["items"]
        scrapers = [{"ipBlock": {"cidr": cidr}} for cidr in api_server_addresses(nodes)]
        values = {
            "image": {"repository": _REPOSITORY, "tag": tag},
            "worker": {"downloadConcurrency": 0},  # the suite expects the Settings' own defaults
            "modelManager": {"networkPolicy": {"scrapers": scrapers}},
        }
        helm = ("helm", self._kubeconfig_flag, "upgrade", "--install", RELEASE, chart, "--values=-")
        flags = ("-n", NAMESPACE, "--create-namespace")
        self._show("Installing the chart", *helm, *flags, stdin=json.dumps(values))
        for part in (f"deployment/{RELEASE}-worker", f"daemonset/{RELEASE}-model-manager"):
            status = ("kubectl", self._kubeconfig_flag, "rollout", "status", "-n", NAMESPACE, part)
            try:
                self._show(f"Waiting for {part}", *status, "--timeout=10m")
            except ProgramFailed:
                sys.stdout.write(self._kubectl("get", "pods", "--all-namespaces", "--output=wide"))
                raise

        def reported() -> bool:
            ready = '--output=jsonpath={.items[*].status.conditions[?(@.type=="Ready")].type}'
            return len(self._kubectl("get", "nodemodelstores", ready).split()) >= len(nodes)

        # The suite begins with a look at the nodes' conditions.
        eventually(reported, "every plugin reports its status")

    def restore(self) -> None:
        """Revert what a killed conformance run changed in the installation; Helm would keep it."""
        journal = ("get", "secret", JOURNAL, "-n", NAMESPACE, "--ignore-not-found")
        if self._kubectl(*journal):
            self._show("Restoring the installation", *self._suite("--restore"))

    def run_specification(self, pytest_args: Sequence[str]) -> NoReturn:
        """Replace this process with the suite, so that the suite gets signals and can clean up."""
        command = self._suite("--privileged", *pytest_args)
        if not any(arg.startswith("--hub-address") for arg in pytest_args):
            command.append(f"--hub-address={self._gateway()}")
        os.execvp(command[0], command)  # noqa: S606 - our own suite

    def _suite(self, *options: str) -> list[str]:
        manifest = os.path.relpath(self._checkout / "conformance/gpustack-delivery.toml")
        python = ["env", f"KUBECONFIG={self.kubeconfig}", sys.executable]
        return [*python, "-m", "spec_tests.targets.cluster.run", manifest, *options]

    def _check_existing(self) -> None:
        """Refuse a cluster whose nodes are stopped, or are not of the chosen image."""
        names = self._run("kind", "get", "nodes", f"--name={self.name}").split()
        facts = self._run(
            "docker", "inspect", "--format={{.State.Running}} {{.Config.Image}}", *names
        )
        running, images = zip(*map(str.split, facts.splitlines()), strict=True)
        delete = f"kind delete cluster --name {self.name}"
        if "false" in running:
            start = f"docker start {' '.join(names)}"
            raise ClusterUnavailable(f"nodes of the cluster are stopped: `{start}`, or `{delete}`")
        wanted = self._node_image.partition("@")[0]
        if wanted and {image.partition("@")[0] for image in images} != {wanted}:
            raise ClusterUnavailable(
                f"the cluster runs {images[0]}, not {wanted}: `{delete}` first"
            )

    def _kubectl(self, *args: str) -> str:
        return self._run("kubectl", self._kubeconfig_flag, *args)

    def _show(self, step: str, *command: str | Path, stdin: str = "") -> None:
        """Announce a slow step, and run its program with the user's terminal for output."""
        sys.stdout.write(f"==> {step}\n")
        sys.stdout.flush()
        done = subprocess.run(command, input=stdin, text=True, check=False)  # noqa: S603 - kind, Docker and kubectl
        if done.returncode:
            raise ProgramFailed(f"{step} failed: {command[0]} says why above")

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
