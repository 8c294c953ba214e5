"""The demo's emulated cluster: two nodes and this implementation.

As root the nodes mount with the kernel, in a mount namespace of this process's own; otherwise in
an emulated mount table.
"""

import json
import signal
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from http import HTTPStatus
from pathlib import Path
from typing import Final, NoReturn, Self

from prometheus_client.parser import text_string_to_metric_families

from conformance.demo.model import Model, RemoteHub
from conformance.embedded import Embedded, EmbeddedPlugin, host_fault
from emulator.cluster import Cluster
from emulator.disk import DEFAULT_SIZE_BYTES
from emulator.mounts import enter_private_namespace
from emulator.node import Node
from gpustack_delivery.api_types.node_store import CA_BUNDLE_KEY
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.decisions import settings
from gpustack_delivery.errors import ConfigurationError, ExternalError
from gpustack_delivery.net.http import Http
from gpustack_delivery.redaction import Token
from spec_tests.targets.loopback import free_port
from spec_tests.waiting import WaitTimeout, eventually, pause

NODES: Final = ("node-a", "node-b")
DRIVER_SECONDS: Final = 30.0
RESPONSE_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.05
_STAY_SECONDS: Final = 1.0
_AUTHORITIES: Final = "hub-authorities"
_TABLE: Final = "application/json;as=Table;v=v1;g=meta.k8s.io"


class DemoCluster:
    """A context manager that starts the cluster in a new folder below `parent`, and removes it."""

    def __init__(self, parent: Path) -> None:
        self.kernel_mounts = _may_mount()
        self.cluster = Cluster(
            kernel_mounts=self.kernel_mounts, translate=host_fault, parent=parent
        )
        self.nodes: dict[str, Node] = {}
        self.plugins: dict[str, EmbeddedPlugin] = {}
        self._kubectl = Http(ca_pem=self.cluster.ca_pem, environment={})
        # The plugin's certificate is self-signed; the chart's scraper skips verification too.
        self._scraper = Http(verify=False, environment={})
        self._exits = ExitStack()

    def __enter__(self) -> Self:
        """Start the cluster. The worker and the plugins are started later, by `install`."""
        self._exits.callback(self._kubectl.close)
        self._exits.callback(self._scraper.close)
        try:
            self._exits.enter_context(self.cluster)
            for name in NODES:
                self.nodes[name] = self.cluster.add_node(name)
        except ValueError as error:
            self._exits.close()
            raise ConfigurationError(str(error)) from error
        except BaseException:
            self._exits.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        """Stop everything, and ignore Ctrl-C meanwhile so that the model is removed from disk."""
        numbers = (signal.SIGINT, signal.SIGTERM)
        handlers = {number: signal.signal(number, signal.SIG_IGN) for number in numbers}
        try:
            self._exits.close()
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def install(self, model: Model) -> str:
        """Install the chart, start the worker and the plugins, and return the URL of their hub."""
        embedded = Embedded(self.cluster, values={"modelManager": {"port": free_port()}})
        self._exits.callback(embedded.close)
        embedded.install()
        if isinstance(model.origin, RemoteHub):
            values = self._use_hub(model.origin, embedded.namespace)
        else:
            values = self._emulate_hubs(model.selection.repository, model.origin)
        secret = new_object("v1", "Secret", settings.SECRET_NAME, embedded.namespace)
        self.cluster.apply(secret | {"stringData": values})
        embedded.start_worker()
        for name, node in self.nodes.items():
            # The real disk has been checked; the emulated one must stay below its watermarks.
            node.disk.resize(max(DEFAULT_SIZE_BYTES, 2 * model.manifest.size_bytes))
            self.plugins[name] = embedded.start_plugin(node)
        self.until(self._registered, "the driver is registered on every node", DRIVER_SECONDS)
        return values[settings.HUGGING_FACE_ENDPOINT.name]

    def _use_hub(self, hub: RemoteHub, namespace: str) -> dict[str, str]:
        """Return the Settings for the user's hub, and store its CA certificates in a ConfigMap."""
        values = {settings.HUGGING_FACE_ENDPOINT.name: hub.endpoint}
        if hub.ca_pem:
            bundle = new_object("v1", "ConfigMap", _AUTHORITIES, namespace)
            self.cluster.apply(bundle | {"data": {CA_BUNDLE_KEY: hub.ca_pem}})
            values[settings.CA_BUNDLE.name] = _AUTHORITIES
        return values

    def _emulate_hubs(self, repository: str, folder: Path) -> dict[str, str]:
        """Serve a folder on an emulated Hugging Face and ModelScope; return their Settings.

        Both are emulated so that no request goes to a public hub.
        """
        hubs = {
            settings.HUGGING_FACE_ENDPOINT.name: self.cluster.add_hub(),
            settings.MODEL_SCOPE_ENDPOINT.name: self.cluster.add_model_scope(),
        }
        for hub in hubs.values():
            hub.add_repository(repository, folder)
        return {name: hub.url for name, hub in hubs.items()}

    def pause(self) -> None:
        """Wait between two polls."""
        pause(_POLL_SECONDS)

    def until[T](self, probe: Callable[[], T | None], what: str, seconds: float) -> T:
        """Poll until `probe` returns a true value, and return that value.

        Raises:
            ExternalError: the wait timed out.
        """
        try:
            return eventually(probe, timeout_seconds=seconds, interval_seconds=_POLL_SECONDS)
        except WaitTimeout:
            raise ExternalError(f"gave up after {seconds:.0f} s waiting until {what}") from None

    def stay(self) -> NoReturn:
        """Keep the cluster running until a KeyboardInterrupt."""
        while True:  # a signal delivered to another thread would not end the wait
            pause(_STAY_SECONDS)

    def table(self, path: str) -> Json:
        """Return the Table that kubectl would get for a path of the API.

        The aggregator returns 503 for the public API until it has found its Service's endpoint.

        Raises:
            ExternalError: the wait timed out.
        """
        config = json.loads(self.cluster.kubeconfig().read_text(encoding="utf-8"))
        server = config["clusters"][0]["cluster"]["server"]
        token = Token(config["users"][0]["user"]["token"])

        def probe() -> Json | None:
            headers = {"Accept": _TABLE}
            answer = self._kubectl.call("GET", server + path, token=token, headers=headers)
            if answer.status != HTTPStatus.OK:
                return None
            found: Json = json.loads(answer.body)
            return found or None

        return self.until(probe, f"{path} answers", RESPONSE_SECONDS)

    def received(self, node: str) -> Counter[str]:
        """Return the bytes that a node has received, by source."""
        return self._counter(node, "gpustack_model_manager_download_bytes_total", "source")

    def mounts(self, node: str) -> Counter[str]:
        """Return a node's mount calls, by result."""
        return self._counter(node, "gpustack_model_manager_mounts_total", "result")

    def _counter(self, node: str, name: str, label: str) -> Counter[str]:
        page = str(self._get_from_plugin(node, "/metrics"), "utf-8")
        counts: Counter[str] = Counter()
        for family in text_string_to_metric_families(page):
            for sample in family.samples:
                if sample.name == name:
                    counts[sample.labels[label]] = int(sample.value)
        return counts

    def downloads(self, node: str) -> list[Json]:
        """Return the downloads that run on a node now."""
        found: list[Json] = json.loads(self._get_from_plugin(node, "/model/downloads"))["downloads"]
        return found

    def _get_from_plugin(self, node: str, path: str) -> bytes:
        return self._scraper.call("GET", self.plugins[node].metrics_url + path).body

    def _registered(self) -> bool:
        return all(node.drivers for node in self.nodes.values())


def new_object(api_version: str, kind: str, name: str, namespace: str = "") -> Json:
    """Return an object that has only its type and its name."""
    metadata: Json = {"name": name}
    if namespace:
        metadata["namespace"] = namespace
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata}


def _may_mount() -> bool:
    """Try to enter a private mount namespace, and return whether that worked."""
    try:
        enter_private_namespace()
    except OSError:
        return False
    return True
