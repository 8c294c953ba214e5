"""The `make cluster` demo: delivers a generated model to Pods on two nodes."""

import hashlib
import shutil
import time
from pathlib import Path
from typing import Any, Final

from conformance.demo.screen import Screen
from gpustack_delivery.decisions.settings import HIGH_WATERMARK, LOW_WATERMARK
from tests.cluster import nodes
from tests.cluster.cluster import NAMESPACE, Cluster, install, resolved
from tests.cluster.gpu_nodes import label_gpu_nodes
from tests.cluster.images import build
from tests.cluster.pods import hashes, pod, warnings

_RAISED_WATERMARK: Final = 93
"""The most that the plugin allows here: five points below the usage at which our kubelets evict."""


class ClusterDemo:
    """Starts the cluster, installs the chart and runs Pods, printing each step."""

    def __init__(self, cluster: Cluster, screen: Screen) -> None:
        self._cluster = cluster
        self._screen = screen
        self._passed = True

    def run(self, checkout: Path) -> bool:
        """Run the demo and return whether all checks passed."""
        cluster, screen = self._cluster, self._screen
        screen.heading("A Kubernetes of two nodes, in network namespaces of this machine")
        began = time.monotonic()
        images = build(cluster.config, checkout)
        screen.say(f"image {images[0].names[0]}, by the Dockerfile, {_since(began)}")
        began = time.monotonic()
        cluster.start(2, images)
        screen.say(f"ready after {_since(began)}")
        label_gpu_nodes(cluster.kubectl, [nodes.name(node) for node in cluster.nodes()])
        self._show("get", "nodes", "-L", "nvidia.com/gpu.product,beta.amd.com/gpu.family.AI")

        screen.heading("The chart, by Helm")
        began = time.monotonic()
        install(cluster, checkout, images)
        screen.say(f"every node reports its store after {_since(began)}")
        make_room(cluster, screen)
        self._show("get", "pods", "-n", NAMESPACE, "-o", "wide")

        screen.heading("ModelArtifact demo/model names demo/model at main")
        folder = cluster.model_folder()
        url = cluster.serve_models()
        cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "demo"}})
        artifact = resolved(cluster, "demo", "model", "demo/model")
        screen.say(f"digest {artifact['status']['resolved']['manifestDigest']}")
        self._show("get", "mart", "-n", "demo")

        weights = next(folder.glob("*.safetensors"))
        wanted = hashlib.sha256(weights.read_bytes()).hexdigest()
        for name, node, why in (
            ("first", "node-1", "waits while its node downloads"),
            ("second", "node-1", "shares the tree"),
            ("third", "node-2", "gets a copy on its own node"),
        ):
            screen.heading(f"Pod {name} on {node} {why}")
            self._deliver(pod(name, artifact, node, f"sha256sum /model/{weights.name}"), wanted)

        screen.heading("What the cluster sees")
        self._show("get", "nms")
        self._show("get", "pods", "-n", "demo", "-o", "wide")
        for line in self._received():
            screen.say(line)

        screen.heading("The cluster stays until `make cluster-down`")
        screen.say(f"export KUBECONFIG={cluster.config.kubeconfig}")
        screen.say("kubectl get mart,nms,pods -A")
        screen.say(f"the hub {url} has generated data: demo/model, and 600 MiB as demo/large")
        return self._passed

    def _show(self, *args: str) -> None:
        self._screen.say(f"$ kubectl {' '.join(args)}")
        for line in self._cluster.kubectl(*args).splitlines():
            self._screen.say(line)

    def _deliver(self, wanted: dict[str, Any], digest: str) -> None:
        """Run a Pod that hashes its mounted weights, and compare the result with the original."""
        began = time.monotonic()
        name, namespace = wanted["metadata"]["name"], wanted["metadata"]["namespace"]
        self._cluster.kubectl("delete", "pod", name, "-n", namespace, "--ignore-not-found")
        self._cluster.apply(wanted)
        output = hashes(self._cluster, name, namespace)
        for event in warnings(self._cluster, name, namespace):
            self._screen.say(event)
        same = output[0] == digest
        self._passed = self._passed and same
        self._screen.check(f"after {_since(began)} it reads the hub's weights", ok=same)

    def _received(self) -> list[str]:
        """Return one line per node with its downloaded bytes by source."""
        found = []
        for node in map(nodes.name, self._cluster.nodes()):
            counts = self._cluster.received(node).items()
            parts = (f"{count >> 20} MiB from {source}s" for source, count in counts)
            found.append(f"{node} received {', '.join(parts)}")
        return found


def make_room(cluster: Cluster, screen: Screen) -> None:
    """Raise the high watermark if the user's own files leave the caches little room below it."""
    disk = shutil.disk_usage(cluster.config.folder)
    # Like the plugin, and unlike `df`, this counts the blocks that are reserved for root.
    used_percent = 100 * (1 - disk.free / disk.total)
    if used_percent <= int(LOW_WATERMARK.default):
        return
    cluster.set_setting(HIGH_WATERMARK.name, str(_RAISED_WATERMARK))
    screen.say(
        f"the caches share your disk, which is {used_percent:.0f}% full, "
        f"so the Setting {HIGH_WATERMARK.name} is now {_RAISED_WATERMARK}"
    )


def _since(began: float) -> str:
    return f"{time.monotonic() - began:.0f} s"
