"""The demo's emulated cluster: two nodes, the hubs and this implementation.

As root the nodes mount with the kernel, in a mount namespace of this process's own; otherwise in
an emulated mount table.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from http import HTTPStatus
from pathlib import Path
from typing import Final, NoReturn, Self, TypeVar

from conformance.embedded import Embedded, EmbeddedPlugin, host_fault
from emulator.cluster import Cluster
from emulator.mounts import enter_private_namespace
from emulator.node import Node
from gpustack_delivery.adapters.http import Http
from gpustack_delivery.errors import ConfigurationFault, Fault
from gpustack_delivery.redaction import Token
from gpustack_delivery.vocabulary.resources import Json
from spec_tests.waiting import WaitTimeout, eventually, pause

NODES: Final = ("node-a", "node-b")
DRIVER_SECONDS: Final = 30.0
RESPONSE_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.05
_STAY_SECONDS: Final = 1.0
_TABLE: Final = "application/json;as=Table;v=v1;g=meta.k8s.io"

T = TypeVar("T")


class DemoCluster:
    """A context manager that starts the cluster and removes it on exit."""

    def __init__(self) -> None:
        self.kernel_mounts = _may_mount()
        self.cluster = Cluster(kernel_mounts=self.kernel_mounts, translate=host_fault)
        self.nodes: dict[str, Node] = {}
        self.plugins: dict[str, EmbeddedPlugin] = {}
        self._kubectl = Http(ca_pem=self.cluster.ca_pem, environment={})
        # The plugin's certificate is self-signed; the chart's scraper skips verification too.
        self._scraper = Http(verify=False, environment={})
        self._exits = ExitStack()

    def __enter__(self) -> Self:
        """Start the cluster and its hubs; `install` brings the implementation."""
        self._exits.callback(self._kubectl.close)
        self._exits.callback(self._scraper.close)
        try:
            self._exits.enter_context(self.cluster)
            self.hub = self.cluster.add_hub()
            self.model_scope = self.cluster.add_model_scope()
            for name in NODES:
                self.nodes[name] = self.cluster.add_node(name)
        except ValueError as error:
            self._exits.close()
            raise ConfigurationFault(str(error)) from error
        except BaseException:
            self._exits.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        """Stop everything, in the reverse order of its start."""
        self._exits.close()

    def serve(self, repository: str, folder: Path) -> None:
        """Have both hubs serve a folder as a repository."""
        for hub in (self.hub, self.model_scope):
            hub.add_repository(repository, folder)

    def install(self, settings: Mapping[str, str]) -> None:
        """Install the chart, set the Settings, start the worker and each node's plugin.

        Both hubs are emulated, so no request goes to a public one.
        """
        hubs = {
            "model-artifact-huggingface-endpoint": self.hub.url,
            "model-artifact-modelscope-endpoint": self.model_scope.url,
        }
        embedded = Embedded(self.cluster)
        self._exits.callback(embedded.close)
        embedded.install()
        secret = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "gpustack-settings", "namespace": embedded.namespace},
            "stringData": hubs | dict(settings),
        }
        self.cluster.apply(secret)
        embedded.start_worker()
        for name, node in self.nodes.items():
            self.plugins[name] = embedded.start_plugin(node)
        self.until(self._registered, "the driver is registered on every node", DRIVER_SECONDS)

    def until(self, probe: Callable[[], T | None], what: str, seconds: float) -> T:
        """Poll until `probe` returns a true value, and return that value.

        Raises:
            Fault: the wait timed out.
        """
        try:
            return eventually(probe, timeout_seconds=seconds, interval_seconds=_POLL_SECONDS)
        except WaitTimeout:
            raise Fault(f"gave up after {seconds:.0f} s waiting until {what}") from None

    def stay(self) -> NoReturn:
        """Keep the cluster running until a KeyboardInterrupt."""
        while True:  # a signal delivered to another thread would not end the wait
            pause(_STAY_SECONDS)

    def table(self, path: str) -> Json:
        """Return the Table that kubectl would get for a path of the API.

        Raises:
            Fault: the wait timed out.
        """
        return self.read(path, accept=_TABLE)

    def read(self, path: str, *, accept: str = "application/json") -> Json:
        """Return what kubectl would get for a path of the API.

        The aggregator returns 503 for the public API until it has found its Service's endpoint.

        Raises:
            Fault: the wait timed out.
        """
        config = json.loads(self.cluster.kubeconfig().read_text(encoding="utf-8"))
        server = config["clusters"][0]["cluster"]["server"]
        token = Token(config["users"][0]["user"]["token"])

        def probe() -> Json | None:
            headers = {"Accept": accept}
            answer = self._kubectl.call("GET", server + path, token=token, headers=headers)
            found: Json = json.loads(answer.body) if answer.status == HTTPStatus.OK else {}
            return found or None

        return self.until(probe, f"{path} answers", RESPONSE_SECONDS)

    def metrics(self, node: str) -> str:
        """Return a plugin's metrics page."""
        return str(self._get_from_plugin(node, "/metrics"), "utf-8")

    def downloads(self, node: str) -> list[Json]:
        """Return the downloads that run on a node now."""
        found: list[Json] = json.loads(self._get_from_plugin(node, "/model/downloads"))["downloads"]
        return found

    def _get_from_plugin(self, node: str, path: str) -> bytes:
        return self._scraper.call("GET", self.plugins[node].metrics_url + path).body

    def _registered(self) -> bool:
        return all(node.drivers for node in self.nodes.values())


def _may_mount() -> bool:
    """Enter a private mount namespace if that is allowed here."""
    try:
        enter_private_namespace()
    except OSError:
        return False
    return True
