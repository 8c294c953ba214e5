"""The cluster target: whatever kubeconfig names, with the implementation installed on it.

Its API server, kubelets, controllers and time are real, and so are the worker and the plugins that
run there; the emulated hub is served beside it, on an address that nodes reach. What a test cannot
bring about from there, such as a full disk, a moved clock or a call that kubelet never makes, is
`unsupported`.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

from emulator.clock import SystemClock
from emulator.contracts import Json
from emulator.hubs import HuggingFaceHub
from emulator.hubs.faults import Faults
from emulator.hubs.request_log import RequestLog
from spec_tests import oracle, peers
from spec_tests.judging import judging
from spec_tests.scenario import World
from spec_tests.targets import Unsupported
from spec_tests.targets.cluster_node import Absent
from spec_tests.targets.cluster_world import ClusterWorld
from spec_tests.targets.kubectl import KubectlProxy, address_towards_server
from spec_tests.targets.kubernetes_api import KubernetesClient
from spec_tests.targets.manifest import CLOCK, MODEL_MANAGER, WORKER, ProgramManifest
from spec_tests.targets.pace import RealTime, check, steps
from spec_tests.waiting import eventually, pause
from spec_tests.worlds import WorldOptions

_PATIENCE_SECONDS: Final = 180
_REST_SECONDS: Final = 0.2


class RealCluster:
    """Builds worlds for the implementation that is installed on one cluster."""

    kind = "cluster"

    def __init__(self, manifest: ProgramManifest, real_seconds: float, hub_address: str) -> None:
        """Judge what is installed there.

        Args:
            manifest: its description; of its commands and objects nothing is used.
            real_seconds: how long a test may wait at once.
            hub_address: an address of this machine that the cluster's nodes reach; "" for the one
                that it has towards the API server.
        """
        features = tuple(name for name in manifest.features if name != CLOCK)
        self.manifest = replace(manifest, features=features)
        self.features = features
        self.levels = manifest.levels
        self._real_seconds = real_seconds
        self._proxy = KubectlProxy()
        self._hub_address = hub_address or address_towards_server()
        self.client = KubernetesClient(self._proxy.url)
        self._version = self.client.version()
        self._hub = ClusterHub(host=self._hub_address, content_host=self._hub_address)
        self._known = ExitStack()
        self._asked = False

    def close(self) -> None:
        """Set back the Settings, and delete the namespaces that tests made."""
        self._known.close()
        for name in self.client.namespaces:
            self.client.delete("v1", "Namespace", name)
        self._proxy.close()

    def check(self, test: Callable[..., Any]) -> None:
        """Leave a test out before minutes have passed for a wait that is too long in the end."""
        if judging.__name__ not in test.__code__.co_names:
            check(max(steps(test), default=0), self._real_seconds)

    @contextmanager
    def world(self, shape: WorldOptions) -> Iterator[World]:
        """Give a world of a shape, and delete what was made in it.

        Raises:
            Unsupported: the shape asks for more than an installed chart has.
        """
        usual = WorldOptions(
            nodes=shape.nodes,
            worker=shape.worker,
            plugins=shape.plugins,
            kernel_mounts=shape.kernel_mounts,
            kubernetes=shape.kubernetes,
            peer_port=shape.peer_port,
        )
        if shape != usual:
            raise Unsupported("the cluster is as it is: no other disks, reviews or seeds")
        if shape.kubernetes not in {WorldOptions().kubernetes, self._version}:
            raise Unsupported(f"the cluster is of Kubernetes {self._version}")
        with self._hub.empty():
            seat = ClusterSeat(self, self._hub, self._proxy.url, RealTime(self._real_seconds))
            if not self._asked:
                self._known.enter_context(seat.settings())
                seat.point_at_hub()
                self._asked = True
            with seat.settings():
                world = ClusterWorld(seat, shape)
                try:
                    yield world
                finally:
                    world.end()

    @property
    def at_once_seconds(self) -> float:
        """Return how much time may pass at once."""
        return self._real_seconds


class ClusterHub(HuggingFaceHub):
    """One hub for all worlds, so that nodes have to be told its address once."""

    @contextmanager
    def empty(self) -> Iterator[None]:
        """Serve, without anything of the world before."""
        self._repositories.clear()
        self.faults, self.requests = Faults(SystemClock()), RequestLog(SystemClock())
        with self:
            yield


class ClusterSeat:
    """What one world stands on: the cluster, a hub of its own, and the machine's time."""

    def __init__(self, target: RealCluster, hub: HuggingFaceHub, url: str, pace: RealTime) -> None:
        self.url = url
        self.hub: Any = hub
        self.cluster: Any = Absent(
            "the control plane is a real one",
            client=target.client,
            account_token=target.client.account_token,
        )
        self.clock: Any = SystemClock()
        self.log = ClusterLog(target.client)
        self.at_once_seconds = target.at_once_seconds
        self.secrets: Collection[str] = ()
        self._client = target.client
        self._pace = pace
        self._accounts = target.manifest.accounts
        self.worker_user = self._user(WORKER)
        self.plugin_user = self._user(MODEL_MANAGER)

    def advance(self, seconds: float) -> None:
        """Let time pass, and some more for what that has set off."""
        self._pace.advance(seconds)
        pause(_REST_SECONDS)

    def node_names(self) -> list[str]:
        """Return the nodes that run a plugin."""
        return sorted(pod["spec"]["nodeName"] for pod in self._plugins())

    def plugin_url(self, node: str) -> str:
        """Return a plugin's HTTPS port as the API server passes requests on to it."""
        (pod,) = (pod for pod in self._plugins() if pod["spec"]["nodeName"] == node)
        name, space = pod["metadata"]["name"], oracle.OPERATOR_NAMESPACE
        return (
            f"{self.url}/api/v1/namespaces/{space}/pods/https:{name}:{_ports(pod)['https']}/proxy"
        )

    def peer_port(self) -> int:
        """Return the port at which plugins serve each other, 0 when they do not."""
        return max((_ports(pod).get(peers.PORT, 0) for pod in self._plugins()), default=0)

    def end_plugin(self, node: str, grace_seconds: int = 30) -> None:
        """Delete a node's plugin, and return when it has ended."""
        (pod,) = (pod for pod in self._plugins() if pod["spec"]["nodeName"] == node)
        metadata = pod["metadata"]
        self._client.end_pod(metadata["namespace"], metadata["name"], grace_seconds)

    def await_plugin(self, node: str) -> None:
        """Wait until a node has a plugin that serves."""

        def serves() -> bool:
            pause(_REST_SECONDS)
            return any(
                condition["type"] == "Ready" and condition["status"] == "True"
                for pod in self._plugins()
                if pod["spec"]["nodeName"] == node
                for condition in pod["status"]["conditions"]
            )

        eventually(serves, f"{node} has a plugin", patience_seconds=_PATIENCE_SECONDS)

    @contextmanager
    def settings(self) -> Iterator[None]:
        """Give every Setting its value back at the end, and every node its configuration."""
        before, configured = self._settings(), self._configurations()
        try:
            yield
        finally:
            if (now := self._settings()) != before:
                self._change({**dict.fromkeys(now), **before})
                self._until(lambda: self._configurations() == configured)

    def point_at_hub(self) -> None:
        """Have the cluster ask this hub."""
        self._change(
            {oracle.HUB_ENDPOINT_SETTING: base64.b64encode(self.hub.url.encode()).decode()}
        )
        self._until(
            lambda: all(
                spec["hub"].get("huggingFaceEndpoint") == self.hub.url
                for spec in self._configurations().values()
            )
        )

    def _change(self, data: Mapping[str, str | None]) -> None:
        where = {"namespace": oracle.OPERATOR_NAMESPACE}
        self._client.patch("v1", "Secret", oracle.SETTINGS_SECRET, {"data": data}, **where)

    def _settings(self) -> Mapping[str, str]:
        """Return what is stored of the Settings, in a Secret that is there from now on."""
        metadata = {"name": oracle.SETTINGS_SECRET, "namespace": oracle.OPERATOR_NAMESPACE}
        body = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
        found: Mapping[str, str] = self._client.apply(body).get("data") or {}
        return found

    def _until(self, told: Callable[[], bool]) -> None:
        """Wait until nodes are told something, and follow it."""

        def followed() -> bool:
            pause(_REST_SECONDS)
            return told() and all(
                (store.get("status") or {}).get("observedGeneration")
                == store["metadata"]["generation"]
                for store in self._stores()
            )

        eventually(followed, "nodes follow the Settings", patience_seconds=_PATIENCE_SECONDS)

    def _configurations(self) -> Mapping[str, Json]:
        """Return what each node with a plugin is told to do."""
        return {store["metadata"]["name"]: store["spec"] for store in self._stores()}

    def _stores(self) -> list[Json]:
        names = self.node_names()
        stores = self._client.list(oracle.API, "NodeModelStore")
        return [store for store in stores if store["metadata"]["name"] in names]

    def _plugins(self) -> list[Json]:
        account = self._accounts.get(MODEL_MANAGER)
        pods = self._client.list("v1", "Pod", namespace=oracle.OPERATOR_NAMESPACE)
        return [
            pod
            for pod in pods
            if pod["spec"].get("serviceAccountName") == account
            and pod["status"].get("phase") == "Running"
            and not pod["metadata"].get("deletionTimestamp")
        ]

    def _user(self, program: str) -> str:
        return oracle.service_account_user(self._accounts.get(program, "default"))


def _ports(pod: Json) -> dict[str, int]:
    """Return the ports that a Pod declares, by name."""
    ports = [port for each in pod["spec"]["containers"] for port in each.get("ports") or ()]
    return {port["name"]: port["containerPort"] for port in ports if "name" in port}


class ClusterLog:
    """What the implementation's Pods wrote since a world began."""

    def __init__(self, client: KubernetesClient) -> None:
        """Begin now."""
        self._client = client
        self._since = datetime.fromtimestamp(SystemClock().now(), UTC).strftime(
            "%Y-%m-%dT%H:%M:%SZ"
        )

    @property
    def lines(self) -> list[str]:
        """Return all lines."""
        return self.text.splitlines()

    @property
    def text(self) -> str:
        """Return all of it."""
        space = oracle.OPERATOR_NAMESPACE
        said = []
        for pod in self._client.list("v1", "Pod", namespace=space):
            for container_ in pod["spec"]["containers"]:
                name = f"{pod['metadata']['name']}/log?container={container_['name']}"
                path = f"/api/v1/namespaces/{space}/pods/{name}&sinceTime={self._since}"
                said.append(self._client.text(path))
        return "\n".join(said)
