"""An emulated cluster with a fake CSI plugin, for comparisons with recordings of a real kubelet."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.contracts import Json
from emulator.node import Node
from tests.emulator.csi_plugin import NAME, Call, Plugin, Script
from tests.emulator.replay import exchanges


def recorded(file: str, name: str) -> Json:
    """Return the named entry of a recording of a real cluster in `golden/`."""
    return next(exchange for exchange in exchanges(file) if exchange["name"] == name)


@dataclass
class KubeletEnv:
    """A cluster with one node, one plugin, and the recordings' namespace, account and secret."""

    cluster: Cluster
    clock: ManualClock
    node: Node
    plugin: Plugin
    others: list[Plugin] = field(default_factory=list)

    def add_plugin(self, node: Node, script: Script) -> Plugin:
        """Start a plugin on another node; it is stopped with the cluster."""
        plugin = Plugin(node, self.clock, script)
        self.others.append(plugin)
        plugin.start()
        assert self.cluster.settle()
        return plugin

    def add_driver(self, **spec: Any) -> None:
        """Create the CSIDriver object."""
        preset = {
            "attachRequired": False,
            "podInfoOnMount": True,
            "volumeLifecycleModes": ["Ephemeral"],
            "fsGroupPolicy": "None",
        }
        self.cluster.apply(
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "CSIDriver",
                "metadata": {"name": NAME},
                "spec": {**preset, **spec},
            }
        )

    def add_pod(self, name: str, *, csi: Json | None = None, **spec: Any) -> Json:
        """Create a Pod with one inline CSI volume, and wait until the cluster is idle."""
        container: Json = {"name": "c", "image": "rig.local/pause:1"}
        container["volumeMounts"] = [{"name": "vol", "mountPath": "/vol"}]
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "n1"},
            "spec": {
                "nodeName": "node-a",
                "hostNetwork": True,
                "terminationGracePeriodSeconds": 1,
                "automountServiceAccountToken": False,
                "serviceAccountName": "workload",
                "containers": [container],
                "volumes": [{"name": "vol", "csi": {"driver": NAME, **(csi or {})}}],
                **spec,
            },
        }
        created = self.cluster.client.create(pod)
        assert self.cluster.settle()
        return created

    def pod(self, name: str) -> Json:
        return self.cluster.client.get("v1", "Pod", name, namespace="n1")

    def has_pod(self, name: str) -> bool:
        return self.cluster.api.store.get(("", "pods"), "n1", name) is not None

    def call_times(self, method: str) -> list[float]:
        """Return when the plugin received each call of a gRPC method, relative to the first."""
        calls = self.plugin.named(method)
        return [call.at - calls[0].at for call in calls]

    def delete_pod(self, name: str) -> None:
        """Delete a Pod, and wait until the cluster is idle."""
        self.cluster.client.delete("v1", "Pod", name, namespace="n1")
        assert self.cluster.settle()

    def events(self, name: str, *reasons: str) -> list[Json]:
        """Return the events about a Pod, least recently written first, optionally by reason."""
        found = [
            event
            for event in self.cluster.client.list("v1", "Event", namespace="n1")
            if event["involvedObject"]["name"] == name
            and (not reasons or event["reason"] in reasons)
        ]
        return sorted(found, key=lambda event: int(event["metadata"]["resourceVersion"]))

    def advance(self, seconds: float) -> None:
        self.clock.advance(seconds)
        assert self.cluster.settle()

    def csinode(self) -> Json:
        return self.cluster.client.get("storage.k8s.io/v1", "CSINode", "node-a")

    def node_object(self) -> Json:
        return self.cluster.client.get("v1", "Node", "node-a")


@contextmanager
def kubelet_env(
    script: Script | None = None, *, started: bool = True, kubernetes: str = "1.36"
) -> Iterator[KubeletEnv]:
    """Run a one-node cluster on a manual clock; if `started`, its fake CSI plugin runs too."""
    clock = ManualClock()
    with Cluster(kubernetes=kubernetes, clock=clock) as cluster:
        node = cluster.add_node("node-a")
        cluster.apply(
            [
                {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "n1"}},
                {
                    "apiVersion": "v1",
                    "kind": "ServiceAccount",
                    "metadata": {"name": "workload", "namespace": "n1"},
                },
                {
                    "apiVersion": "v1",
                    "kind": "Secret",
                    "metadata": {"name": "pubsec", "namespace": "n1"},
                    "data": {"user": "dTE=", "key": "azE="},
                },
            ]
        )
        plugin = Plugin(node, clock, script)
        if started:
            plugin.start()
        assert cluster.settle()
        built = KubeletEnv(cluster, clock, node, plugin)
        try:
            yield built
        finally:
            clock.advance(200)  # ends the waits of scripts
            for one in (plugin, *built.others):
                one.stop()


def without_ids(value: Any) -> Any:
    """Replace uids, paths and hashes by placeholders."""
    if isinstance(value, dict):
        return {key: without_ids(one) for key, one in value.items()}
    if isinstance(value, list):
        return [without_ids(one) for one in value]
    if not isinstance(value, str):
        return value
    value = re.sub(r"^.*?/kubelet/", "/kubelet/", value)
    value = re.sub(r"<uid-\d+>|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<uid>", value)
    return re.sub(r"[0-9a-f]{64}", "<hash>", value)


def calls_made(made: list[Call]) -> list[Json]:
    """Normalize the gRPC calls that the plugin received, for comparison with `calls_recorded`."""
    listed = []
    for call in made:
        one: Json = {
            "call": call.method,
            "deadline": min((1, 5, 120), key=lambda s: abs(s - call.seconds_left)),
            "request": call.request,
        }
        if "target_path" in call.request:
            one["onDiskAtCall"] = call.disk
        listed.append(without_ids(one))
    return listed


def calls_recorded(exchange: Json, key: str = "calls") -> list[Json]:
    """Normalize the recorded gRPC calls of a real kubelet, for comparison with `calls_made`."""
    listed = []
    for call in exchange[key]:
        if "call" not in call:
            continue
        one = {
            "call": call["call"].rpartition("/")[2],
            "deadline": round(call["deadline"]),
            "request": call["request"],
        }
        if "onDiskAtCall" in call:
            one["onDiskAtCall"] = call["onDiskAtCall"]
        listed.append(without_ids(one))
    return listed


def event_summaries(events: list[Json]) -> list[tuple[str, str, int]]:
    return [(event["reason"], event["message"], event["count"]) for event in events]
