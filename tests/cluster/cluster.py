"""Starts and stops a local cluster, and accesses it with kubectl and Helm."""

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from conformance.demo.weights import generate_model
from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION
from tests.cluster import control_plane, nodes
from tests.cluster.config import CONTROL_PLANE, Config, ProgramFailed
from tests.cluster.images import REPOSITORY, Image
from tests.cluster.waiting import eventually

NAMESPACE: Final = "gpustack-system"
RELEASE: Final = "gpustack-delivery"


class Cluster:
    """A control plane and nodes on this machine."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def start(self, count: int, images: Sequence[Image]) -> None:
        """Start the control plane and `count` nodes, unless they are already running."""
        control_plane.start(self.config)
        numbers = range(1, count + 1)
        for node in numbers:
            nodes.connect(self.config, node)
        with ThreadPoolExecutor() as pool:
            list(pool.map(partial(nodes.start, self.config, images=images), numbers))
        control_plane.require_running(self.config)

    def stop(self) -> None:
        """Kill all processes, and delete the network namespaces and the cluster's data."""
        self.config.kill("hub", CONTROL_PLANE)
        for node in self.nodes():
            nodes.stop(self.config, node)
        control_plane.stop(self.config)
        if self.config.folder.exists():
            self.config.run("rm", "-rf", self.config.folder)

    def nodes(self) -> list[int]:
        """Return the numbers of the nodes, running or not."""
        folder = self.config.folder / "nodes"
        return sorted(int(disk.name) for disk in folder.iterdir()) if folder.exists() else []

    def serve(self, *repositories: str) -> str:
        """Start an emulated hub unless one runs; return its URL. `repositories` go to `hub.py`."""
        file = self.config.folder / "hub.url"
        if not self.config.pid("hub", CONTROL_PLANE):
            file.unlink(missing_ok=True)
            program = (sys.executable, Path(__file__).with_name("hub.py"), self.config.server, file)
            self.config.start(
                "hub", CONTROL_PLANE, self.config.inside(CONTROL_PLANE, *program, *repositories)
            )

        def url() -> str:
            self.config.require_running("hub", CONTROL_PLANE)
            return file.read_text() if file.exists() else ""

        return eventually(url, "the hub serves")

    def model_folder(self) -> Path:
        """Return the folder that the hub serves as demo/model, generating it on first use."""
        folder = self.config.folder / "model"
        if not folder.exists():
            generate_model(partial_folder := folder.with_suffix(".partial"))
            partial_folder.rename(folder)
        return folder

    def serve_models(self, *others: str) -> str:
        """Serve demo/model, demo/large and `others` from an emulated hub, and return its URL.

        The Hugging Face endpoint Setting is set to that URL. With `others`, a running hub restarts.
        """
        if others:
            self.config.kill("hub", CONTROL_PLANE)
        url = self.serve(f"demo/model={self.model_folder()}", "demo/large=600M", *others)
        self.set_setting("model-artifact-huggingface-endpoint", url)
        return url

    def in_control_plane[Result](self, action: Callable[[], Result]) -> Result:
        """Call a function in the control plane's network namespace, which Pods can reach."""

        def enter_and_call() -> Result:
            with self.config.network(CONTROL_PLANE).open() as network:
                os.setns(network, os.CLONE_NEWNET)
            return action()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter_and_call).result()

    def load(self, images: Sequence[Image]) -> None:
        """Load images on every node."""
        for node in self.nodes():
            nodes.load(self.config, node, images)

    def kubectl(self, *args: str, stdin: str = "") -> str:
        """Run kubectl as the administrator and return what it printed.

        Raises:
            ProgramFailed: it failed.
        """
        config = self.config
        return config.run("kubectl", f"--kubeconfig={config.kubeconfig}", *args, stdin=stdin)

    def helm(self, *args: str | Path) -> str:
        """Run Helm as the administrator and return what it printed."""
        return self.config.run("helm", f"--kubeconfig={self.config.kubeconfig}", *args)

    def apply(self, *objects: dict[str, Any]) -> None:
        items = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("apply", "-f", "-", stdin=json.dumps(items))

    def get(self, kind: str, name: str = "", namespace: str = "") -> dict[str, Any]:
        """Return an object, or the List of a kind; {} when there is none of that name."""
        where = ["-n", namespace] if namespace else []
        args = [kind, *([name] if name else []), *where]
        text = self.kubectl("get", *args, "-o", "json", "--ignore-not-found")
        found: dict[str, Any] = json.loads(text) if text else {} if name else {"items": []}
        return found

    def namespace(self, prefix: str) -> str:
        """Create a namespace with a generated name, and return the name."""
        kind = {"apiVersion": "v1", "kind": "Namespace"}
        item = json.dumps({**kind, "metadata": {"generateName": f"{prefix}-"}})
        return self.kubectl("create", "-f", "-", "-o", "name", stdin=item).strip().split("/")[1]

    def set_setting(self, setting: str, value: str) -> None:
        patch = json.dumps({"spec": {"value": value}})
        where = ("-n", NAMESPACE, "--type=merge")
        self.kubectl("patch", "settings.gpustack.ai", setting, *where, "-p", patch)

    def metrics(self, node: str) -> str:
        """Return the metrics of a node's plugin."""
        found = self.get("pods", namespace=NAMESPACE)["items"]
        (plugin,) = (
            one["metadata"]["name"]
            for one in found
            if one["spec"].get("nodeName") == node
            and one["metadata"]["labels"].get("app.kubernetes.io/component") == "model-manager"
        )
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/https:{plugin}:32444/proxy/metrics"
        return self.kubectl("get", "--raw", path)

    def received(self, node: str) -> Counter[str]:
        """Return the bytes that a node's plugin has downloaded since it started, by source."""
        found = re.findall(r'download_bytes_total\{source="(\w+)"\} (\S+)', self.metrics(node))
        return Counter({source: int(float(count)) for source, count in found})


def install(
    cluster: Cluster, checkout: Path, images: Sequence[Image], values: Iterable[str] = ()
) -> None:
    """Install or upgrade a checkout's chart as docs/installing.md says, and wait until it works."""
    definitions = str(checkout / "chart" / "crds")
    cluster.kubectl("apply", "--server-side", "--force-conflicts", "-f", definitions)
    # `--set` would turn a tag that happens to have only digits into a number.
    image = f"--set-string=image.repository={REPOSITORY},image.tag={images[0].tag}"
    settings = [image, *(f"--set={value}" for value in values)]
    where = ("-n", NAMESPACE, "--create-namespace")
    cluster.helm("upgrade", "--install", RELEASE, checkout / "chart", *where, *settings)
    for part in (
        "deployment/gpustack-delivery-worker",
        "daemonset/gpustack-delivery-model-manager",
    ):
        cluster.kubectl("rollout", "status", "-n", NAMESPACE, part, "--timeout=10m")
    eventually(lambda: _is_ready(cluster), "every node reports its store")


def restart_node(cluster: Cluster, node: int) -> None:
    """Start a stopped node, and wait until the chart's containers on it have been replaced.

    Until then, the worker's Service may send a webhook call to a Pod address that no longer exists.
    """

    def containers() -> dict[str, bool]:
        return {
            status.get("containerID", ""): status["ready"]
            for pod in cluster.get("pods", namespace=NAMESPACE)["items"]
            if pod["spec"].get("nodeName") == f"node-{node}" and pod["status"]["phase"] == "Running"
            for status in pod["status"]["containerStatuses"]
        }

    stopped = containers().keys()
    nodes.start(cluster.config, node, [])

    def recovered() -> bool:
        ready = containers()
        return stopped.isdisjoint(ready) and all(ready.values()) and _is_ready(cluster)

    eventually(recovered, f"the chart's Pods on node-{node} are ready again")
    # A call can also time out on a connection that the API server has kept open to the old Pod.
    eventually(lambda: _admits_an_artifact(cluster), "the webhooks answer again")


def _admits_an_artifact(cluster: Cluster) -> bool:
    probe = {
        "apiVersion": f"{GROUP}/{STORED_VERSION}",
        "kind": "ModelArtifact",
        "metadata": {"generateName": "probe-", "namespace": "default"},
        "spec": {"source": {"huggingFace": {"repository": "demo/model"}}},
    }
    try:
        cluster.kubectl("create", "--dry-run=server", "-f", "-", stdin=json.dumps(probe))
    except ProgramFailed:
        return False
    return True


def resolved(
    cluster: Cluster, namespace: str, name: str, repository: str, **fields: Any
) -> dict[str, Any]:
    """Create an artifact with extra spec fields `fields`, and return it once resolved."""
    metadata = {"name": name, "namespace": namespace}
    spec = {"source": {"huggingFace": {"repository": repository}}, **fields}
    kind = {"apiVersion": f"{GROUP}/{STORED_VERSION}", "kind": "ModelArtifact"}
    cluster.apply({**kind, "metadata": metadata, "spec": spec})

    def poll() -> dict[str, Any]:
        with suppress(ProgramFailed):  # the worker's node may have been stopped
            found = cluster.get(f"modelartifacts.{GROUP}", name, namespace)
            return found if _has_condition(found, "Resolved") else {}
        return {}

    return eventually(poll, f"{name} is resolved")


def _has_condition(item: dict[str, Any], condition: str) -> bool:
    """Return whether an object's condition is True."""
    conditions = (item.get("status") or {}).get("conditions") or ()
    return any(one["type"] == condition and one["status"] == "True" for one in conditions)


def _is_ready(cluster: Cluster) -> bool:
    """Return whether the public API is available and every NodeModelStore is ready."""
    try:
        stores = cluster.get(f"nodemodelstores.{GROUP}")["items"]
    except ProgramFailed:
        return False
    return len(stores) == len(cluster.nodes()) and all(
        _has_condition(store, "Ready") for store in stores
    )
