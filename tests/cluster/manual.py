"""Helpers for the tests that follow the manual on a real cluster."""

import hashlib
import re
from collections.abc import Mapping

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json
from tests.cluster.cluster import Cluster
from tests.cluster.pods import hashes, named_pod
from tests.repository.tree import ROOT


def page(name: str) -> str:
    return (ROOT / "docs" / f"{name}.md").read_text("utf-8")


def block(name: str, words: str) -> str:
    """Return the only code block of a page that contains the given words."""
    blocks = re.findall(r"```\w+\n(.*?)```", page(name), re.DOTALL)
    (found,) = (one for one in blocks if words in one)
    return str(found)


def secret(name: str, namespace: str, data: Mapping[str, str]) -> Json:
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data}


def artifact(name: str, namespace: str, source: Json, **fields: object) -> Json:
    kind = {"apiVersion": f"{GROUP}/{STORED_VERSION}", "kind": "ModelArtifact"}
    metadata = {"name": name, "namespace": namespace}
    return {**kind, "metadata": metadata, "spec": {"source": source, **fields}}


def digests(files: Mapping[str, bytes]) -> dict[str, str]:
    return {path: hashlib.sha256(data).hexdigest() for path, data in files.items()}


def mounted(cluster: Cluster, name: str, namespace: str, node: str, login: str) -> dict[str, str]:
    """Mount an artifact with the Secret `login`, and return the digest of each file in the Pod."""
    # `sort` prints the lines together, once all files are read.
    command = "cd /model && find . ! -type d -exec sha256sum {} + | sort"
    reader = named_pod(name, namespace, name, node, command)
    reader["spec"]["volumes"][0]["csi"]["nodePublishSecretRef"] = {"name": login}
    cluster.apply(reader)
    hashes(cluster, name, namespace)
    lines = cluster.kubectl("logs", name, "-n", namespace).splitlines()
    return {path: digest for digest, path in (line.split("  ./") for line in lines)}
