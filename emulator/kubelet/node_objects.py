"""The objects that kubelet writes for its node: Node, CSINode and Lease.

The Node is made at the first start and made again when somebody deleted it; drivers that register
appear in CSINode.spec.drivers, in the Node's annotation and, for their topology, in its labels.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from emulator.client import Client
from emulator.contracts import Clock, Json
from emulator.errors import ApiError
from emulator.timestamps import micro_time, time

_LEASE_HEARTBEATS = 4
_NODE_IDS = "csi.volume.kubernetes.io/nodeid"
_MIGRATED = ",".join(
    f"kubernetes.io/{plugin}"
    for plugin in (
        "aws-ebs", "azure-disk", "azure-file", "cinder", "gce-pd", "portworx-volume",
        "vsphere-volume",
    )
)  # fmt: skip
_HEALTHY = (
    (
        "MemoryPressure",
        "False",
        "KubeletHasSufficientMemory",
        "kubelet has sufficient memory available",
    ),
    ("DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
    ("PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    ("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
)


@dataclass(frozen=True, slots=True)
class NodeDescription:
    """What a kubelet reports about its node in the Node object."""

    name: str
    address: str
    version: str  # such as v1.30.0
    allocatable: Mapping[str, str]
    kubelet_port: int = 10250


class NodeObjects:
    """Writes one node's Node, CSINode and Lease, as its kubelet does."""

    def __init__(self, client: Client, description: NodeDescription, clock: Clock) -> None:
        self._client = client
        self._description = description
        self._clock = clock

    @property
    def name(self) -> str:
        return self._description.name

    def register(self) -> str:
        """Create the Node and CSINode if needed, report the node as ready, and return its uid."""
        try:
            node = self._client.create(self._new_node())
        except ApiError as error:
            if error.reason != "AlreadyExists":
                raise
            node = self.heartbeat()
        try:
            self._client.create(self._new_csinode(node))
        except ApiError as error:
            if error.reason != "AlreadyExists":
                raise
        self.renew_lease()
        return str(node["metadata"]["uid"])

    def heartbeat(self) -> Json:
        """Report the node's conditions, as kubelet does at its start and every few minutes."""

        def beat(node: Json) -> None:
            node["status"] = self._status(node["status"].get("conditions") or ())

        return self._client.modify("v1", "Node", self.name, beat, subresource="status")

    def renew_lease(self) -> None:
        """Renew the Lease, creating it if needed."""
        now = micro_time(self._clock.now())

        def renew(lease: Json) -> None:
            lease["spec"]["renewTime"] = now

        try:
            self._client.modify(
                "coordination.k8s.io/v1", "Lease", self.name, renew, namespace="kube-node-lease"
            )
        except ApiError as error:
            if error.code != 404:
                raise
            node = self._client.get("v1", "Node", self.name)
            self._client.create(
                {
                    "apiVersion": "coordination.k8s.io/v1",
                    "kind": "Lease",
                    "metadata": {
                        "name": self.name,
                        "namespace": "kube-node-lease",
                        "ownerReferences": [_owned_by(node)],
                    },
                    "spec": {
                        "holderIdentity": self.name,
                        "leaseDurationSeconds": round(
                            _LEASE_HEARTBEATS * self._client.api.heartbeat_seconds
                        ),
                        "renewTime": now,
                    },
                }
            )

    def add_driver(
        self, driver: str, node_id: str, segments: Mapping[str, str], limit: int
    ) -> None:
        """Add a registered driver to the CSINode, and its id and topology labels to the Node."""
        entry: Json = {"name": driver, "nodeID": node_id, "topologyKeys": sorted(segments) or None}
        if limit > 0:
            entry["allocatable"] = {"count": limit}

        def annotate(node: Json) -> None:
            metadata = node["metadata"]
            _set_node_id(metadata, driver, node_id)
            if segments:
                metadata["labels"] = {**(metadata.get("labels") or {}), **segments}

        def enter(csinode: Json) -> None:
            drivers = [d for d in csinode["spec"].get("drivers") or () if d["name"] != driver]
            csinode["spec"]["drivers"] = [*drivers, entry]

        self._client.modify("v1", "Node", self.name, annotate)
        self._client.modify("storage.k8s.io/v1", "CSINode", self.name, enter)

    def remove_driver(self, driver: str) -> None:
        """Take a driver off the CSINode and the Node's annotation; its labels stay."""

        def leave(csinode: Json) -> None:
            drivers = [d for d in csinode["spec"].get("drivers") or () if d["name"] != driver]
            csinode["spec"]["drivers"] = drivers or None

        def forget(node: Json) -> None:
            _set_node_id(node["metadata"], driver, "")

        self._client.modify("storage.k8s.io/v1", "CSINode", self.name, leave)
        self._client.modify("v1", "Node", self.name, forget)

    def _new_node(self) -> Json:
        name = self.name
        well_known = {
            "kubernetes.io/arch": "amd64",
            "kubernetes.io/os": "linux",
            "beta.kubernetes.io/arch": "amd64",
            "beta.kubernetes.io/os": "linux",
        }
        return {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {
                "name": name,
                "labels": {**well_known, "kubernetes.io/hostname": name},
                "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"},
            },
            "spec": {},
            "status": self._status(()),
        }

    def _new_csinode(self, node: Json) -> Json:
        return {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "CSINode",
            "metadata": {
                "name": self.name,
                "annotations": {"storage.alpha.kubernetes.io/migrated-plugins": _MIGRATED},
                "ownerReferences": [_owned_by(node)],
            },
            "spec": {"drivers": None},
        }

    def _status(self, before: Any) -> Json:
        """Return the node's status; a condition keeps the time of its last change."""
        now = time(self._clock.now())
        since = {
            c["type"]: c["lastTransitionTime"]
            for c in before
            if (c["type"], c["status"]) in _STATES
        }
        resources = dict(self._description.allocatable)
        return {
            "capacity": resources,
            "allocatable": resources,
            "conditions": [
                {
                    "type": kind,
                    "status": status,
                    "lastHeartbeatTime": now,
                    "lastTransitionTime": since.get(kind, now),
                    "reason": reason,
                    "message": message,
                }
                for kind, status, reason, message in _HEALTHY
            ],
            "addresses": [
                {"type": "InternalIP", "address": self._description.address},
                {"type": "Hostname", "address": self.name},
            ],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self._description.kubelet_port}},
            "nodeInfo": {
                 "operatingSystem": "linux", "architecture": "amd64",
                "osImage": "gpustack-delivery emulator", "containerRuntimeVersion": "emulated://1.0.0",
                "kubeletVersion": self._description.version,
            },
        }  # fmt: skip


_STATES = {(kind, status) for kind, status, _, _ in _HEALTHY}


def _owned_by(node: Json) -> Json:
    metadata = node["metadata"]
    return {"apiVersion": "v1", "kind": "Node", "name": metadata["name"], "uid": metadata["uid"]}


def _set_node_id(metadata: Json, driver: str, node_id: str) -> None:
    """Set or remove a driver's entry in the annotation that maps drivers to node ids."""
    annotations = dict(metadata.get("annotations") or {})
    ids = json.loads(annotations.pop(_NODE_IDS, "{}"))
    ids.pop(driver, None)
    if node_id:
        ids[driver] = node_id
    if ids:
        annotations[_NODE_IDS] = json.dumps(ids, separators=(",", ":"), sort_keys=True)
    metadata["annotations"] = annotations
