"""Builds test Pods and reads their output."""

import re
from contextlib import suppress
from typing import Any

from gpustack_delivery.api_types.resources import DRIVER_NAME
from gpustack_delivery.decisions.settings import WARMUP_IMAGE
from tests.cluster.cluster import Cluster
from tests.cluster.config import ProgramFailed
from tests.cluster.waiting import eventually


def pod(
    name: str, artifact: dict[str, Any], node: str = "", command: str = "true"
) -> dict[str, Any]:
    """Return a Pod that mounts an artifact at /model, runs a command and sleeps."""
    metadata = artifact["metadata"]
    attributes = {
        "artifact": metadata["name"],
        "artifactUID": metadata["uid"],
        "manifestDigest": artifact["status"]["resolved"]["manifestDigest"],
    }
    return _with_volume(plain_pod(name, metadata["namespace"], node, command), attributes)


def named_pod(
    name: str, namespace: str, artifact: str, node: str = "", command: str = "true"
) -> dict[str, Any]:
    """Return a Pod whose volume only names an artifact, which need not exist yet."""
    return _with_volume(plain_pod(name, namespace, node, command), {"artifactName": artifact})


def _with_volume(body: dict[str, Any], attributes: dict[str, str]) -> dict[str, Any]:
    csi = {"driver": DRIVER_NAME, "readOnly": True, "volumeAttributes": attributes}
    body["spec"]["volumes"] = [{"name": "model", "csi": csi}]
    mount = {"name": "model", "mountPath": "/model", "readOnly": True}
    body["spec"]["containers"][0]["volumeMounts"] = [mount]
    return body


def plain_pod(name: str, namespace: str, node: str = "", command: str = "true") -> dict[str, Any]:
    """Return a Pod without a volume that runs a command and sleeps."""
    container = {
        "name": "server",
        "image": WARMUP_IMAGE.default,
        "command": ["sh", "-c", f"{command}; exec sleep infinity"],
    }
    spec = {
        "terminationGracePeriodSeconds": 1,  # with 0 its object would not wait for the unmount
        "containers": [container],
        **({"nodeSelector": {"kubernetes.io/hostname": node}} if node else {}),
    }
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def hashes(cluster: Cluster, name: str, namespace: str) -> list[str]:
    """Return the digests that a Pod printed with sha256sum, as soon as there are any."""

    def poll() -> list[str]:
        status = cluster.get("pod", name, namespace).get("status") or {}
        if status.get("phase") != "Running":
            return []
        with suppress(ProgramFailed):  # its kubelet may be starting
            text = cluster.kubectl("logs", name, "-n", namespace)
            return re.findall(r"^([0-9a-f]{64}) ", text, re.MULTILINE)
        return []

    return eventually(
        poll,
        f"Pod {name} reads its model",
        instead=lambda: "; ".join(warnings(cluster, name, namespace)) or "nothing",
    )


def wait_for_more_reads(cluster: Cluster, name: str, namespace: str) -> None:
    """Wait until a Pod has read its model three more times."""
    before = len(hashes(cluster, name, namespace))
    eventually(
        lambda: len(hashes(cluster, name, namespace)) >= before + 3,
        f"Pod {name} keeps reading",
    )


def events(cluster: Cluster, name: str, namespace: str) -> list[dict[str, Any]]:
    found = cluster.get("events", namespace=namespace)["items"]
    return [event for event in found if event["involvedObject"]["name"] == name]


def warnings(cluster: Cluster, name: str, namespace: str) -> list[str]:
    return [
        f"{event['reason']}: {event['message']}"
        for event in events(cluster, name, namespace)
        if event["type"] == "Warning"
    ]
