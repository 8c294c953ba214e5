"""Measures `doctor` and `models` on a large cluster, and checks their answers.

Each node gets a ready plugin Pod and one more model, which has an artifact and a running Pod for
every ten nodes. Work that grows with artifacts times nodes is therefore quadratic. For `doctor`,
the last plugin that the API server lists is made unready.
"""

import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Final

from conformance.embedded import CHART, WITH_AN_IMAGE
from emulator.chart import render
from emulator.client import Client
from emulator.contracts import ADMIN
from tests.performance.scale.process import NAMESPACE, RELEASE, Cost, RequestCounter
from tests.performance.scale.workload import API, DRIVER, SIZE_BYTES, Json, ScaledCluster

DOCTOR: Final = "doctor"
BY_MODEL: Final = "models -A"
BY_NODE: Final = "models -A --by node"
COMMANDS: Final = (BY_MODEL, BY_NODE, DOCTOR)
_DIGEST: Final = f"sha256:{0:064}"
_SINCE: Final = "2020-01-01T00:00:00Z"


def measure_commands(workload: ScaledCluster) -> Iterator[tuple[str, Cost]]:
    """Yield each command's cost. The worker must have stopped, so that nothing changes meanwhile.

    Raises:
        RuntimeError: a command's answer is wrong.
    """
    cluster = workload.cluster
    for kind in ("ValidatingWebhookConfiguration", "MutatingWebhookConfiguration"):
        cluster.client.delete("admissionregistration.k8s.io/v1", kind, RELEASE)
    nodes = sorted(workload.specs)
    _add_plugins(cluster.client, nodes)
    _add_shared_model(cluster.client, nodes)
    requests = RequestCounter()
    cluster.faults.add(requests, user=ADMIN.name)
    flag = f"--kubeconfig={cluster.kubeconfig()}"
    checks: dict[str, Callable[[str, list[str]], bool]] = {
        BY_MODEL: _lists_each_artifact,
        BY_NODE: _lists_each_copy,
        DOCTOR: _doctor_is_right,
    }
    for name, is_right in checks.items():
        words = [sys.executable, "-m", "gpustack_delivery", *name.split(), flag]
        if name == DOCTOR:
            words.append("--output=json")
            last = cluster.client.get("v1", "Pod", f"plugin-{nodes[-1]}", namespace=NAMESPACE)
            _set_ready(cluster.client, last, ready=False)
        before, spent, started = requests.counts(), _cpu_seconds(), time.monotonic()
        ended = subprocess.run(words, capture_output=True, text=True, check=False)  # noqa: S603
        seconds = time.monotonic() - started
        if not (ended.stdout and is_right(ended.stdout, nodes)):
            raise RuntimeError(f"{name} is wrong: {ended.stdout[:4000]}{ended.stderr}")
        yield name, Cost(seconds, _cpu_seconds() - spent, dict(requests.counts() - before))


def _doctor_is_right(output: str, nodes: list[str]) -> bool:
    said = [(one["check"], one["message"]) for one in json.loads(output)]
    expected = {
        "model-manager": f"1 of {len(nodes)} Pods are not ready, such as plugin-{nodes[-1]} on",
        "nodes": f"{nodes[-1]}: ",
        "Pods": f"{len(_users(nodes))} with model volumes, and all have them",
    }
    return all(
        [message.startswith(start) for check, message in said if check == name] == [True]
        for name, start in expected.items()
    )


def _lists_each_artifact(output: str, nodes: list[str]) -> bool:
    held = f" {nodes[0]},{nodes[1]},+{len(nodes) - 2} "
    return output.count(held) == len(_users(nodes))


def _lists_each_copy(output: str, nodes: list[str]) -> bool:
    return [line.split()[0] for line in output.splitlines() if " org/shared " in line] == nodes


def _users(nodes: list[str]) -> list[str]:
    """Return the nodes that run a Pod with the shared model."""
    return nodes[:-1:10]


def _add_plugins(client: Client, nodes: list[str]) -> None:
    objects = render(CHART, release=RELEASE, namespace=NAMESPACE, values=WITH_AN_IMAGE)
    daemon_set = client.create(next(one for one in objects if one["kind"] == "DaemonSet"))
    status = {"observedGeneration": 1, "desiredNumberScheduled": len(nodes)}
    client.update_status(daemon_set | {"status": daemon_set["status"] | status})
    template = daemon_set["spec"]["template"]
    for node in nodes:
        metadata = template["metadata"] | {"name": f"plugin-{node}", "namespace": NAMESPACE}
        _add_pod(client, metadata, template["spec"] | {"nodeName": node})


def _add_shared_model(client: Client, nodes: list[str]) -> None:
    entry = {"digest": _DIGEST, "state": "Ready", "sizeBytes": SIZE_BYTES}
    for node in nodes:
        store = client.get(API, "NodeModelStore", node)
        status = {
            "conditions": [_condition("Ready")],
            "models": [*store["status"]["models"], entry],
        }
        client.update_status(store | {"status": store["status"] | status})
    for node in _users(nodes):
        metadata = {"name": f"shared-{node}", "namespace": "default"}
        spec: Json = {"source": {"huggingFace": {"repository": "org/shared"}}}
        body = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata, "spec": spec}
        resolved = {"manifestDigest": _DIGEST, "resolvedTime": _SINCE}
        ready = {"conditions": [_condition("Resolved")], "resolved": resolved}
        client.update_status(client.create(body) | {"status": ready})
        csi = {"driver": DRIVER, "volumeAttributes": {"artifactName": metadata["name"]}}
        mounts = [{"name": "model", "mountPath": "/model"}]
        spec = {
            "nodeName": node,
            "containers": [{"name": "main", "image": "x", "volumeMounts": mounts}],
            "volumes": [{"name": "model", "csi": csi}],
        }
        _add_pod(client, metadata, spec)


def _add_pod(client: Client, metadata: Json, spec: Json) -> None:
    pod = client.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    _set_ready(client, pod, ready=True)


def _set_ready(client: Client, pod: Json, *, ready: bool) -> None:
    conditions = [_condition("Ready") | {"status": str(ready)}]
    client.update_status(pod | {"status": {"phase": "Running", "conditions": conditions}})


def _condition(kind: str) -> Json:
    since = {"lastTransitionTime": _SINCE, "reason": kind, "message": ""}
    return {"type": kind, "status": "True", **since}


def _cpu_seconds() -> float:
    """Return the CPU time of the subprocesses that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
