"""Checks that cluster features unrelated to the product keep working."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from gpustack_delivery.decisions.settings import WARMUP_IMAGE
from tests.cluster.cluster import Cluster
from tests.cluster.config import ProgramFailed
from tests.cluster.waiting import eventually


def check_all(cluster: Cluster, *, namespaces: bool = False) -> None:
    """Run all checks concurrently, including namespace deletion if `namespaces` is set."""
    checks = [
        check_garbage_collection,
        check_quota,
        check_kubectl,
        *[check_namespace_deletion] * namespaces,
    ]
    with ThreadPoolExecutor() as pool:
        done = [pool.submit(check, cluster) for check in checks]
    for check in done:
        check.result()


def check_namespace_deletion(cluster: Cluster) -> None:
    """Make an empty namespace, delete it, and wait until it is gone."""
    name = cluster.namespace("empty")
    cluster.kubectl("delete", "namespace", name, "--wait=false")
    wait_deleted(cluster, name)


def wait_deleted(cluster: Cluster, namespace: str) -> None:
    """Wait until a namespace that was deleted is gone."""
    eventually(
        lambda: not cluster.get("namespace", namespace),
        f"namespace {namespace} is gone",
        instead=lambda: _conditions(cluster.get("namespace", namespace)),
    )


def check_garbage_collection(cluster: Cluster) -> None:
    """Delete a Deployment that has its Pod, and wait until ReplicaSet and Pod are collected."""
    namespace, name = cluster.namespace("deployment"), "short-lived"
    cluster.apply(deployment(name, namespace))

    def owned() -> int:
        return len(cluster.get("replicasets,pods", namespace=namespace)["items"])

    eventually(lambda: owned() == 2, f"{name} has its Pod")
    cluster.kubectl("delete", "deployment", name, "-n", namespace)
    eventually(
        lambda: owned() == 0,
        f"ReplicaSet and Pod of {name} are collected",
        instead=lambda: f"{owned()} left",
    )


def check_quota(cluster: Cluster) -> None:
    """Check that a ResourceQuota is enforced and its usage is updated."""
    name = cluster.namespace("quota")
    # An object created at the same time as the quota may not be counted until the next resync.
    eventually(
        lambda: cluster.get("configmap", "kube-root-ca.crt", name), f"{name} has its ConfigMap"
    )
    cluster.kubectl("create", "quota", "quota", "-n", name, "--hard=count/configmaps=2")

    def counted(wanted: int) -> bool:
        status = cluster.get("quota", "quota", name).get("status") or {}
        return (status.get("used") or {}).get("count/configmaps") == str(wanted)

    eventually(lambda: counted(1), f"the quota of {name} is counted")
    cluster.kubectl("create", "configmap", "one", "-n", name)
    with pytest.raises(ProgramFailed, match="exceeded quota"):
        cluster.kubectl("create", "configmap", "two", "-n", name)
    cluster.kubectl("delete", "configmap", "one", "-n", name)
    eventually(
        lambda: counted(1),
        f"the quota of {name} is recounted",
    )


def check_kubectl(cluster: Cluster) -> None:
    """Check discovery, OpenAPI, and the kubectl commands that use them on built-in kinds."""
    namespace = cluster.namespace("clients")
    assert json.loads(cluster.kubectl("get", "--raw", "/openapi/v3"))["paths"]
    assert json.loads(cluster.kubectl("get", "--raw", "/openapi/v2"))["paths"]
    assert json.loads(cluster.kubectl("get", "--raw", "/apis"))["groups"]
    assert "FIELDS:" in cluster.kubectl("explain", "deployment.spec")
    listed = cluster.kubectl("api-resources", "--api-group=apps", "--no-headers")
    assert re.search(r"^deployments\s", listed, re.MULTILINE), listed
    item = deployment("clients", namespace)
    item["spec"]["replicas"] = 0
    cluster.apply(item)
    assert cluster.kubectl("diff", "-f", "-", stdin=json.dumps(item)) == ""


def deployment(name: str, namespace: str) -> dict[str, Any]:
    """Return a Deployment of one Pod that does nothing."""
    labels = {"app": name}
    idle = {"name": "idle", "image": WARMUP_IMAGE.default, "command": ["sleep", "infinity"]}
    pod = {"terminationGracePeriodSeconds": 0, "containers": [idle]}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }


def _conditions(namespace: dict[str, Any]) -> str:
    """Return the conditions that block a namespace's deletion."""
    conditions = (namespace.get("status") or {}).get("conditions") or ()
    return "; ".join(f"{one['type']}: {one['message']}" for one in conditions if one["message"])
