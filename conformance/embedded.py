"""Runs our worker and plugins as threads on an emulated cluster.

They use real HTTPS, gRPC and tokens, with the identities and permissions of the rendered chart. The
demo and the suite's in-process target use this module.
"""

import copy
import os
import pickle
import time
from collections.abc import Mapping
from contextlib import ExitStack
from functools import lru_cache
from importlib import resources
from pathlib import Path
from typing import Any, Final, cast

import yaml

from emulator import chart
from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.contracts import DeleteOptions
from emulator.node import DRIVER, Node
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.decisions.pods.rendering import PodAdditions
from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.kube.client import connect
from gpustack_delivery.kube.contact import HEARTBEAT_SECONDS
from gpustack_delivery.node.csi.registrar import Registrar
from gpustack_delivery.node.disk_watch import DISK_CHECK_SECONDS
from gpustack_delivery.node.plugin import Plugin, PluginOptions
from gpustack_delivery.peers.options import OFF, PeerOptions
from gpustack_delivery.peers.tokens import AUDIENCE
from gpustack_delivery.ports import Disk, Mounts
from gpustack_delivery.redaction import Token
from gpustack_delivery.terminal import Parser
from gpustack_delivery.worker.operator import Worker
from gpustack_delivery.worker.options import CERTIFICATE_SECONDS, WorkerOptions
from gpustack_delivery.worker.plugin_port import PluginPort
from gpustack_delivery.worker.pod_flags import add_pod_arguments, additions

# A symlink in a checkout, a copy in an installed package.
CHART: Final = Path(str(resources.files("gpustack_delivery"))) / "chart"
RELEASE: Final = "gpustack-delivery"
WORKER_ACCOUNT: Final = f"{RELEASE}-worker"
PLUGIN_ACCOUNT: Final = f"{RELEASE}-model-manager"
PUBLIC_API: Final = f"{RELEASE}-public-api"
_POD_START_SECONDS: Final = 30
WITH_AN_IMAGE: Final[Json] = {"image": {"repository": "registry.example/gpustack-delivery"}}
"""The one value without which the chart does not render. The emulator pulls no image."""
_YEAR_SECONDS: Final = 365 * 24 * 3600


def host_fault(error: OSError) -> HostError:
    """Convert an OSError of an emulated mount or disk to the product's exception."""
    return HostError(os.strerror(error.errno or 0), detail=str(error))


def render(folder: Path, **options: Any) -> list[Json]:
    """Return a fresh copy of a chart's objects; `options` are those of `chart.render`."""
    return cast("list[Json]", pickle.loads(_rendered(folder, pickle.dumps(options))))  # noqa: S301 - our own


@lru_cache(maxsize=32)
def _rendered(folder: Path, options: bytes) -> bytes:
    """Render once for the hundreds of tests that install the chart with the same values."""
    return pickle.dumps(chart.render(folder, **pickle.loads(options)))  # noqa: S301 - our own


def _token_of(kubeconfig: Path) -> Token:
    """Return the token in a kubeconfig, which stands in for the one mounted into a Pod."""
    (user, *_) = yaml.safe_load(kubeconfig.read_text(encoding="utf-8"))["users"]
    return Token(user["user"]["token"])


class EmbeddedPlugin:
    """The plugin of one node and its registration with kubelet."""

    def __init__(
        self, node_name: str, plugin: Plugin, registrar: Registrar, serving: ExitStack | None = None
    ) -> None:
        self.node_name = node_name
        self._plugin = plugin
        self._registrar = registrar
        self._serving = serving or ExitStack()

    @property
    def secure_port(self) -> int:
        """Return the local HTTPS port."""
        return self._plugin.secure_port

    @property
    def metrics_url(self) -> str:
        """Return the base URL of the plugin's HTTPS port, without a path."""
        return f"https://127.0.0.1:{self._plugin.secure_port}"

    def stop(self) -> None:
        """Stop the plugin and the registrar; mounts stay, as when the Pod is deleted."""
        self._registrar.stop()
        self._plugin.stop()
        self._serving.close()


class _EmbeddedPorts:
    """Routes requests for a plugin's Pod address to its local port."""

    def __init__(self, cluster: Cluster, namespace: str, plugins: list[EmbeddedPlugin]) -> None:
        self._cluster = cluster
        self._namespace = namespace
        self._plugins = plugins
        self._port = PluginPort()

    def read(self, address: str, port: int, *, timeout_seconds: float) -> bytes:
        """Return the response that lists the running downloads of the plugin at a Pod's IP."""
        if address == "127.0.0.1":  # never a Pod's address, but a test's own server
            return self._port.read(address, port, timeout_seconds=timeout_seconds)
        nodes = {
            pod.get("status", {}).get("podIP"): pod["spec"].get("nodeName")
            for pod in self._cluster.client.list("v1", "Pod", namespace=self._namespace)
        }
        for plugin in reversed(self._plugins):
            if plugin.node_name == nodes.get(address):
                loopback = "127.0.0.1"
                return self._port.read(
                    loopback, plugin.secure_port, timeout_seconds=timeout_seconds
                )
        raise HostError(f"nothing listens on port {port} of that address")


class Embedded:
    """This implementation on one emulated cluster, from `install` to `close`.

    Args:
        cluster: a started cluster; made with `translate=host_fault`, so that its disks fail as ours
            do.
        namespace: the operator's namespace.
        values: the chart's values, on top of its defaults. Node-to-node sync is off unless they
            name a port for it: several clusters live on one machine, and each needs its own.
        certificate_seconds: how often the worker checks its certificates.
        heartbeat_seconds: how often a plugin checks that the API server answers.
        disk_check_seconds: how often a plugin looks at its disk's usage.
    """

    def __init__(
        self,
        cluster: Cluster,
        *,
        namespace: str = "gpustack-system",
        values: Mapping[str, Any] | None = None,
        certificate_seconds: float = CERTIFICATE_SECONDS,
        heartbeat_seconds: float = HEARTBEAT_SECONDS,
        disk_check_seconds: float = DISK_CHECK_SECONDS,
    ) -> None:
        self._cluster = cluster
        self._certificate_seconds = certificate_seconds
        self._heartbeat_seconds = heartbeat_seconds
        self._disk_check_seconds = disk_check_seconds
        self.namespace = namespace
        self.peer_token_seconds = _YEAR_SECONDS
        self._values = dict(values or {})
        self._values["image"] = {**WITH_AN_IMAGE["image"], **self._values.get("image", {})}
        self._values["modelManager"] = {"port": 0, **self._values.get("modelManager", {})}
        self._objects: list[Json] = []
        self._worker: Worker | None = None
        self._plugins: list[EmbeddedPlugin] = []

    def install(self) -> None:
        """Render the chart and apply it, CRDs first."""
        if not CHART.is_dir():
            raise ConfigurationError(
                f"the chart is not at {CHART}: run from a checkout of the repository"
            )
        self._objects = render(
            CHART,
            release=RELEASE,
            namespace=self.namespace,
            values=self._values,
            kubernetes=self._cluster.kubernetes,
        )
        namespace = {
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": self.namespace},
        }
        self._cluster.apply([namespace, *self._objects])

    def start_worker(self) -> None:
        """Start the worker and route its Service to it. Its webhooks are ready on return."""
        kubeconfig = self._cluster.kubeconfig(self._account(WORKER_ACCOUNT))
        public_api_service = ""
        if self._served(PUBLIC_API):
            public_api_service = PUBLIC_API
        container = self._worker_container()
        public_api_port = None
        if len(container["ports"]) > 1:
            public_api_port = 0  # any free port
        flags = {}
        for argument in container["args"]:
            flag, _, value = argument.partition("=")
            flags[flag] = value
        options = WorkerOptions(
            namespace=self.namespace,
            model_manager_service_account=PLUGIN_ACCOUNT,
            host="127.0.0.1",
            webhook_port=0,
            webhook_service=WORKER_ACCOUNT,
            webhook_configuration=RELEASE,
            pod_webhook_configuration=flags.get("--pod-webhook-configuration", ""),
            public_api_service=public_api_service,
            public_api_port=public_api_port,
            runs_consumers="--run-consumers" in flags,
            watches_own_secrets="--watch-own-secrets" in flags,
            warm_ups=self._warm_up_options(),
            completes_volumes="--complete-volumes" in flags,
            # A long Lease, because a manual clock has to stop at every renewal.
            lease_seconds=1800,
            certificate_seconds=self._certificate_seconds,
            environment=self._worker_environment(),
            own_token=lambda: _token_of(kubeconfig),
        )
        kube = connect(str(kubeconfig))
        plugins = _EmbeddedPorts(self._cluster, self.namespace, self._plugins)
        worker = Worker(options, self._cluster.clock, kube, forwarder=kube, plugins=plugins)
        worker.start()
        self._worker = worker
        routes = self._cluster.webhooks.routes
        routes[self.namespace, WORKER_ACCOUNT] = ("127.0.0.1", int(worker.url.rpartition(":")[2]))
        if public_api_service:
            self.route_public_api()

    def route_public_api(self) -> None:
        """Route the public API's Service to the worker's current port."""
        port = 0
        if self._worker:
            port = self._worker.public_api_port
        self._cluster.webhooks.routes[self.namespace, PUBLIC_API] = ("127.0.0.1", port)

    def start_plugin(self, node: Node) -> EmbeddedPlugin:
        """Start a node's plugin as the Pod of its DaemonSet, and register it with kubelet."""
        pod = self._plugin_pod(node)
        kubeconfig = self._cluster.kubeconfig(
            self._account(PLUGIN_ACCOUNT), pod=(self.namespace, pod["metadata"]["name"])
        )
        options = PluginOptions(
            node_name=node.name,
            kubelet_dir=node.kubelet_dir,
            cache_root=node.cache_root,
            csi_socket=node.csi_socket,
            secure_port=0,
            namespace=self.namespace,
            peer_sync=self._peer_sync(node, pod),
            heartbeat_seconds=self._heartbeat_seconds,
            disk_check_seconds=self._disk_check_seconds,
        )
        kube = connect(str(kubeconfig))
        # The emulator has its own types for mounts and usage, with the same fields.
        mounts = cast(Mounts, node.mounts)
        disk = cast(Disk, node.disk)
        plugin = Plugin(
            options,
            clock=self._cluster.clock,
            kube=kube,
            mounts=mounts,
            disk=disk,
            interceptors=[node.transit.interceptor],
        )
        # The registrar needs no interceptor, because its handlers never wait.
        registrar = Registrar(node.csi_socket, node.plugins_registry)
        registration = node.plugins_registry / f"{DRIVER}-reg.sock"
        with ExitStack() as serving:
            serving.enter_context(node.transit.serving(node.csi_socket, registration))
            plugin.start()
            registrar.start()
            running = EmbeddedPlugin(node.name, plugin, registrar, serving.pop_all())
        self._plugins.append(running)
        return running

    def close(self) -> None:
        """Stop the plugins and the worker."""
        for plugin in self._plugins:
            plugin.stop()
        self._plugins.clear()
        self.stop_worker()

    def stop_worker(self) -> None:
        """Stop the worker, if it runs; `start_worker` starts another."""
        if self._worker is not None:
            self._worker.stop()
            self._worker = None

    def _worker_container(self) -> Json:
        deployment = next(obj for obj in self._objects if obj["kind"] == "Deployment")
        container: Json = deployment["spec"]["template"]["spec"]["containers"][0]
        return container

    def _warm_up_options(self) -> PodAdditions:
        """Return what the worker's rendered arguments add to the Pods that prefetch a model."""
        parser = Parser()
        add_pod_arguments(parser)
        return additions(parser.parse_known_args(self._worker_container()["args"])[0])

    def _served(self, service: str) -> bool:
        """Return whether the rendered chart has a Service of this name."""
        return any(
            obj["kind"] == "Service" and obj["metadata"]["name"] == service for obj in self._objects
        )

    def _worker_environment(self) -> dict[str, str]:
        """Return the environment that the rendered Deployment gives the worker."""
        container = self._worker_container()
        stated = (entry for entry in container.get("env") or () if "value" in entry)
        return {entry["name"]: entry["value"] for entry in stated}

    def _account(self, name: str) -> str:
        return f"system:serviceaccount:{self.namespace}:{name}"

    def _wait_for_address(self, name: str) -> str:
        """Wait for a Pod's IP address, which even an idle cluster may not have assigned yet."""
        deadline = time.monotonic() + _POD_START_SECONDS
        while True:
            self._cluster.settle()
            status = self._cluster.client.get("v1", "Pod", name, namespace=self.namespace)["status"]
            address = status.get("podIP")
            if address:
                return str(address)
            if time.monotonic() > deadline:
                raise TimeoutError(f"the emulated kubelet gave Pod {name} no address: {status}")

    def _peer_sync(self, node: Node, pod: Json) -> PeerOptions:
        """Return a plugin's peer sync options, from the chart's values and its Pod's IP."""
        chosen = self._values["modelManager"]
        if not chosen["port"]:
            return OFF
        address = self._wait_for_address(pod["metadata"]["name"])
        limits = chosen.get("peerSync", {})
        options = PeerOptions(
            port=chosen["port"],
            service_account=PLUGIN_ACCOUNT,
            token_file=self.project_peer_token(node.name),
            host=address,
            max_serving_streams=limits.get("maxServingStreams", OFF.max_serving_streams),
            streams_per_source=limits.get("streamsPerSource", OFF.streams_per_source),
        )
        simulated = isinstance(self._cluster.clock, ManualClock)
        if simulated:
            return options.in_simulated_time()
        return options

    def project_peer_token(self, node: str) -> Path:
        """Write a new peer token for a node's plugin, and return its file. Nothing renews it."""
        token = self._cluster.account_token(
            (self.namespace, PLUGIN_ACCOUNT),
            pod=f"{PLUGIN_ACCOUNT}-{node}",
            audiences=(AUDIENCE,),
            seconds=self.peer_token_seconds,
        )
        file = self._cluster.folder / f"peer-token-{node}"
        file.touch(mode=0o600)
        file.write_text(token, encoding="utf-8")
        return file

    def _plugin_pod(self, node: Node) -> Json:
        """Create or replace a node's plugin Pod, as the DaemonSet controller would."""
        name = f"{PLUGIN_ACCOUNT}-{node.name}"
        client = self._cluster.client
        options = DeleteOptions(grace_period_seconds=0)
        for pod in client.list("v1", "Pod", namespace=self.namespace):
            if pod["metadata"]["name"] == name:
                client.delete("v1", "Pod", name, namespace=self.namespace, options=options)
        daemon_set = next(obj for obj in self._objects if obj["kind"] == "DaemonSet")
        pod = copy.deepcopy(daemon_set["spec"]["template"])
        pod |= {"apiVersion": "v1", "kind": "Pod"}
        pod["metadata"] |= {"name": name, "namespace": self.namespace}
        pod["spec"]["nodeName"] = node.name
        return client.create(pod)
