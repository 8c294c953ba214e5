"""The manifests of docs/gitops.md, applied as Argo CD and Flux apply them."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from gpustack_delivery.decisions.settings import WARMUP_IMAGE
from tests.cluster import nodes
from tests.cluster.cluster import Cluster, resolved, restart_node
from tests.cluster.config import ProgramFailed
from tests.cluster.pods import hashes, named_pod, plain_pod, wait_for_more_reads
from tests.cluster.waiting import eventually

Json = dict[str, Any]
_PAGE = Path(__file__).parents[3] / "docs" / "gitops.md"
_AWAITED = {
    "ModelArtifact": ("wait", "--for=condition=Resolved"),
    "ModelPrefetch": ("wait", "--for=condition=Available"),
    "Deployment": ("rollout", "status"),
}
_SERVE = "trap exit TERM; cd /tmp; ls /model >health; python -m http.server 8000 2>/dev/null & wait"
_ASK = (
    "python -uc 'import time, urllib.request as r\nwhile not time.sleep(0.05):\n"
    ' try: print(r.urlopen("http://{}/health", timeout=20).read().split())\n'
    ' except OSError as error: print("failed", error)\''
)


def manifests(namespace: str, revision: str, patterns: list[str]) -> list[Json]:
    """Return the objects of docs/gitops.md, with a model and an engine that the cluster has."""
    blocks = re.findall(r"```yaml\n(.*?)```", _PAGE.read_text("utf-8"), re.DOTALL)
    (text,) = (block for block in blocks if "kind: Deployment" in block)
    text = text.replace("team-a", namespace).replace("qwen-r1", f"qwen-{revision}")
    text = text.replace("pool: gpu", "kubernetes.io/os: linux")
    found = {body["kind"]: body for body in yaml.safe_load_all(text)}
    source = {"huggingFace": {"repository": "demo/model"}}
    found["ModelArtifact"]["spec"] = {"source": source, "allowPatterns": patterns}
    (engine,) = found["Deployment"]["spec"]["template"]["spec"]["containers"]
    engine |= {"image": WARMUP_IMAGE.default, "command": ["sh", "-c"], "args": [_SERVE]}
    del engine["resources"]
    return list(found.values())


def apply(cluster: Cluster, objects: Sequence[Json]) -> None:
    """Dry-run all objects on the server, and only then apply them."""
    items = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    for dry_run in ("server", "none"):
        flags = ("--server-side", "--force-conflicts", f"--dry-run={dry_run}")
        cluster.kubectl("apply", *flags, "-f", "-", stdin=items)


def sync(cluster: Cluster, objects: Sequence[Json]) -> None:
    """Apply the objects by sync wave, and wait for each wave to be healthy before the next."""

    def wave(body: Json) -> int:
        return int(body["metadata"].get("annotations", {}).get("argocd.argoproj.io/sync-wave", 0))

    for number in sorted(set(map(wave, objects))):
        step = [body for body in objects if wave(body) == number]
        apply(cluster, step)
        for body in step:
            if command := _AWAITED.get(body["kind"]):
                cluster.kubectl(*command, "--timeout=5m", "-f", "-", stdin=json.dumps(body))


def test_revisions_are_switched_without_a_failed_request(cluster: Cluster) -> None:
    """A Service keeps answering while its model is updated, the old one pruned, and restored."""
    namespace = cluster.namespace("gitops")
    first, second = manifests(namespace, "r1", ["*.json"]), manifests(namespace, "r2", ["*"])
    with pytest.raises(ProgramFailed, match=r"docs/gitops\.md"):
        apply(cluster, first)
    try:
        sync(cluster, first)
        cluster.kubectl("expose", "deployment/chat", "-n", namespace, "--port=8000")
        address = cluster.get("service", "chat", namespace)["spec"]["clusterIP"]
        cluster.apply(plain_pod("client", namespace, command=_ASK.format(f"{address}:8000")))

        def answers(*flags: str) -> str:
            if cluster.get("pod", "client", namespace)["status"]["phase"] != "Running":
                return ""
            return cluster.kubectl("logs", "client", "-n", namespace, *flags)

        eventually(lambda: "config.json" in answers(), "an answer", instead=answers)
        sync(cluster, second)
        eventually(lambda: "safetensors" in answers(), "an answer of the second revision")
        cluster.kubectl("delete", "-n", namespace, "mpf/qwen-r1", "mart/qwen-r1")
        sync(cluster, first)
        eventually(lambda: "safetensors" not in answers("--tail=20"), "only the first revision")
        assert "failed" not in answers().partition("config.json")[2]
    finally:
        cluster.kubectl("delete", "namespace", namespace, "--wait=false")
        cluster.kubectl("delete", "modelstore", "gpu", "--ignore-not-found")


def test_a_pod_survives_a_recreated_artifact_and_a_reboot(cluster: Cluster) -> None:
    namespace = cluster.namespace("recreated")
    read = "while sha256sum /model/config.json; do sleep 1; done"
    cluster.apply(named_pod("reader", namespace, "model", "node-2", read))
    resolved(cluster, namespace, "model", "demo/model")
    hashes(cluster, "reader", namespace)
    cluster.kubectl("delete", "mart", "model", "-n", namespace)
    resolved(cluster, namespace, "model", "demo/model")
    nodes.stop(cluster.config, 2)
    restart_node(cluster, 2)

    def restarted() -> bool:
        (container,) = cluster.get("pod", "reader", namespace)["status"]["containerStatuses"]
        return bool(container["restartCount"] and container["ready"])

    eventually(restarted, "the Pod's container starts again")
    wait_for_more_reads(cluster, "reader", namespace)
