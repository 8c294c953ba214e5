"""The demo's steps: resolve an artifact, mount it in three Pods, and refuse a fourth.

A failed check is printed and recorded in `DemoResult`; a timeout raises a Fault.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from conformance.demo.cluster import DemoCluster
from conformance.demo.model import ModelFolder, read_tensors
from conformance.demo.screen import Screen
from gpustack_delivery.vocabulary.resources import DRIVER_NAME, GROUP, STORED_VERSION, Json

REPOSITORY: Final = "demo/model"
API: Final = f"{GROUP}/{STORED_VERSION}"
PUBLIC_API: Final = f"{GROUP}/v1"
"""The version that kubectl prefers, and so the one whose tables it prints."""
BANDWIDTH_BYTES: Final = 32 << 20
"""So that a download on loopback takes long enough to be watched."""
RESOLVE_SECONDS: Final = 120.0
EVENT_SECONDS: Final = 60.0
FILE_STATUSES: Final = frozenset({200, 206})
"""Answers whose body is a file's; a redirect's is not."""
_MOUNTS: Final = re.compile(r'^gpustack_model_manager_mounts_total\{result="(\w+)"\} (\S+)$', re.M)


@dataclass(frozen=True, slots=True)
class ResolvedArtifact:
    """The resolved artifact that the Pods name."""

    name: str
    namespace: str
    uid: str
    digest: str
    file_count: int
    size_bytes: int


@dataclass(slots=True)
class DemoResult:
    """The result that `--json` prints."""

    digest: str = ""
    nodes: int = 0
    mounts: dict[str, int] = field(default_factory=dict)
    hub_bytes: int = 0
    model_bytes: int = 0
    kernel_mounts: bool = False
    broken: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Return whether every check passed."""
        return not self.broken

    def to_wire(self) -> Json:
        """Return the JSON object."""
        return {
            "ok": self.ok,
            "digest": self.digest,
            "nodes": self.nodes,
            "mounts": self.mounts,
            "hubBytes": self.hub_bytes,
            "modelBytes": self.model_bytes,
            "kernelMounts": self.kernel_mounts,
            "broken": self.broken,
        }


def run_steps(demo: DemoCluster, folder: ModelFolder, screen: Screen) -> DemoResult:
    """Run all steps and return the result.

    Raises:
        Fault: a step timed out.
    """
    return _Steps(demo, folder, screen).run_steps()


class _Steps:
    def __init__(self, demo: DemoCluster, folder: ModelFolder, screen: Screen) -> None:
        self._demo = demo
        self._folder = folder
        self._screen = screen
        self._client = demo.cluster.client
        self._outcome = DemoResult(kernel_mounts=demo.kernel_mounts)

    def run_steps(self) -> DemoResult:
        self._open_cluster()
        artifact = self._resolve()
        self._deliver(artifact)
        self._share(artifact)
        self._deliver_elsewhere(artifact)
        self._refuse(artifact)
        self._summarize(artifact)
        return self._outcome

    def _check(self, text: str, *, ok: bool) -> None:
        self._screen.check(text, ok=ok)
        if not ok:
            self._outcome.broken.append(text)

    # steps

    def _open_cluster(self) -> None:
        demo, screen = self._demo, self._screen
        screen.heading("A cluster of two nodes, a hub, and the chart")
        demo.serve(REPOSITORY, self._folder.path)
        demo.install({"model-store-download-bandwidth": str(BANDWIDTH_BYTES)})
        for namespace in ("team-a", "team-b"):
            self._client.create(_object("v1", "Namespace", namespace))
        how = "the kernel, in a private mount namespace"
        screen.say(f"API server {demo.cluster.url}, hub {demo.hub.url}")
        screen.say(f"mounts by {how if demo.kernel_mounts else 'an emulated table (not root)'}")
        limit = _mib(BANDWIDTH_BYTES)
        screen.say(f"downloads limited to {limit}/s after the first {limit}, so that they are seen")
        self._outcome.nodes = len(demo.nodes)

    def _resolve(self) -> ResolvedArtifact:
        self._screen.heading(f"ModelArtifact team-a/minilm names {REPOSITORY} at main")
        artifact = _object(API, "ModelArtifact", "minilm", "team-a")
        artifact["spec"] = {"source": {"huggingFace": {"repository": REPOSITORY}}}
        self._client.create(artifact)
        found = self._demo.until(self._resolved, "the artifact is resolved", RESOLVE_SECONDS)
        resolved = found["status"]["resolved"]
        digest, size_bytes = resolved["manifestDigest"], resolved["sizeBytes"]
        self._screen.say(f"commit {resolved['revision']}")
        self._screen.say(f"digest {digest}")
        count = resolved["fileCount"]
        same = digest == self._folder.manifest.digest
        self._check(
            f"{count} files, {size_bytes:,} bytes; the digest of the folder itself", ok=same
        )
        self._outcome.digest, self._outcome.model_bytes = digest, size_bytes
        self._screen.say("$ kubectl get mart -n team-a")
        path = f"/apis/{PUBLIC_API}/namespaces/team-a/modelartifacts"
        self._screen.table(self._demo.table(path))
        uid = found["metadata"]["uid"]
        return ResolvedArtifact("minilm", "team-a", uid, digest, count, size_bytes)

    def _deliver(self, artifact: ResolvedArtifact) -> None:
        self._screen.heading("A first Pod on node-a waits while its node downloads")
        before = self._hub_bytes()
        pod = self._start_pod("first", "node-a", artifact)
        self._watch_download(pod, "node-a", artifact)
        for event in self._failed_mounts(pod):
            self._screen.say(f"FailedMount: {event}")
        whole = self._hub_bytes() - before == artifact.size_bytes
        self._check("running; the hub served every byte exactly once", ok=whole)
        self._read_mount(pod, "node-a")

    def _share(self, artifact: ResolvedArtifact) -> None:
        self._screen.heading("A second Pod on node-a shares the tree")
        before = len(self._demo.hub.requests.entries())
        answers = self._mounts()
        pod = self._start_pod("second", "node-a", artifact)
        self._until_running(pod, lambda: self._is_running(pod), artifact)
        self._count_mount("hit", answers)
        quiet = len(self._demo.hub.requests.entries()) == before
        self._check("running; the hub was not asked at all", ok=quiet)

    def _deliver_elsewhere(self, artifact: ResolvedArtifact) -> None:
        self._screen.heading("A third Pod on node-b makes that node download its own copy")
        pod = self._start_pod("third", "node-b", artifact)
        self._watch_download(pod, "node-b", artifact)
        self._read_mount(pod, "node-b")

    def _refuse(self, artifact: ResolvedArtifact) -> None:
        self._screen.heading("A Pod in team-b names the same digest, and is refused")
        before = self._mounts()
        pod = self._start_pod("stranger", "node-a", artifact, namespace="team-b")
        events = self._demo.until(
            lambda: self._failed_mounts(pod), "the refusal is recorded", EVENT_SECONDS
        )
        self._screen.say(f"FailedMount: {events[0]}")
        self._count_mount("denied", before)
        refused = any("PermissionDenied" in event for event in events)
        self._check("the digest is on the node, and is no authorization", ok=refused)
        self._client.delete("v1", "Pod", "stranger", namespace="team-b")

    def _summarize(self, artifact: ResolvedArtifact) -> None:
        self._screen.heading("What the cluster and the scrapers see")
        self._demo.until(self._reported, "both nodes report the tree", EVENT_SECONDS)
        prefix = f"/apis/{PUBLIC_API}"
        self._screen.say("$ kubectl get nms")
        self._screen.table(self._demo.table(f"{prefix}/nodemodelstores"))
        # The artifact's own counts are up to half a minute old; these are computed per request.
        path = f"{prefix}/namespaces/team-a/modelartifacts/{artifact.name}/progress"
        self._screen.say(f"$ kubectl get --raw {path}")
        self._screen.say(json.dumps(self._demo.read(path)))
        self._screen.say("$ kubectl get pods -n team-a")
        self._screen.table(self._demo.table("/api/v1/namespaces/team-a/pods"))
        for node, plugin in self._demo.plugins.items():
            self._screen.say(f"$ curl -k {plugin.metrics_url}/metrics   # {node}")
            self._screen.rows([], [[line] for line in _nonzero_metrics(self._demo.metrics(node))])
        outcome = self._outcome
        outcome.hub_bytes = self._hub_bytes()
        once = outcome.hub_bytes == artifact.size_bytes * outcome.nodes
        as_expected = outcome.mounts == {"materialized": 2, "hit": 1, "denied": 1}
        self._check(
            f"three Pods mount {_mib(artifact.size_bytes)} each; the hub gave "
            f"{_mib(outcome.hub_bytes)}, one copy a node",
            ok=once and as_expected,
        )

    # actions

    def _start_pod(
        self, name: str, node: str, artifact: ResolvedArtifact, namespace: str = "team-a"
    ) -> Json:
        pod = _object("v1", "Pod", name, namespace)
        attributes = {
            "artifact": artifact.name,
            "artifactUID": artifact.uid,
            "manifestDigest": artifact.digest,
        }
        csi = {"driver": DRIVER_NAME, "readOnly": True, "volumeAttributes": attributes}
        mount = {"name": "model", "mountPath": "/model", "readOnly": True}
        pod["spec"] = {
            "nodeName": node,
            "containers": [{"name": "server", "image": "server", "volumeMounts": [mount]}],
            "volumes": [{"name": "model", "csi": csi}],
        }
        return self._client.create(pod)

    def _watch_download(self, pod: Json, node: str, artifact: ResolvedArtifact) -> None:
        """Show the node's live figures until the Pod runs."""
        before = self._mounts()
        with self._screen.progress_bar(node) as progress_bar:

            def running() -> bool:
                for download in self._demo.downloads(node):
                    progress_bar(download["downloadedBytes"], download["sizeBytes"])
                return self._is_running(pod)

            self._until_running(pod, running, artifact)
            progress_bar(artifact.size_bytes, artifact.size_bytes)
        self._count_mount("materialized", before)

    def _read_mount(self, pod: Json, node: str) -> None:
        mount = self._demo.nodes[node].pod_mount(pod)
        files = mount.files()
        self._check(f"the Pod sees {len(files)} files", ok=bool(files))
        try:
            mount.write("intruder", b"")
        except OSError as error:
            self._check(f"writing is refused: {error.strerror}", ok=True)
        else:
            self._check("writing is refused", ok=False)
        weights = next((path for path in files if path.endswith(".safetensors")), "")
        original = read_tensors(self._folder.path / weights) if weights else None
        if original is None:
            same = all(
                mount.read(path) == (self._folder.path / path).read_bytes() for path in files
            )
            self._check("every byte read through the mount is the repository's", ok=same)
            return
        tensors = read_tensors(mount.folder / weights)
        self._screen.say(
            f"{original.file}: {original.count} tensors, {original.parameters:,} parameters"
        )
        if original.mean is not None:
            self._screen.say(f"{original.largest}: mean {original.mean:+.6e}")
        self._check("the tensors are the repository's", ok=tensors == original)

    # observations

    def _resolved(self) -> Json | None:
        artifact = self._client.get(API, "ModelArtifact", "minilm", namespace="team-a")
        for condition in (artifact.get("status") or {}).get("conditions") or ():
            if condition["type"] == "Resolved" and condition["status"] == "True":
                return artifact
        return None

    def _is_running(self, pod: Json) -> bool:
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        now = self._client.get("v1", "Pod", name, namespace=namespace)
        return bool(now["status"].get("phase") == "Running")

    def _until_running(
        self, pod: Json, probe: Callable[[], bool], artifact: ResolvedArtifact
    ) -> None:
        # Three times the transfer time at the bandwidth limit, plus kubelet's retries.
        seconds = 3 * artifact.size_bytes / BANDWIDTH_BYTES + 180
        self._demo.until(probe, f"Pod {pod['metadata']['name']} runs", seconds)

    def _failed_mounts(self, pod: Json) -> list[str]:
        events = self._client.list("v1", "Event", namespace=pod["metadata"]["namespace"])
        return [
            event["message"]
            for event in events
            if event["reason"] == "FailedMount"
            and event["involvedObject"].get("uid") == pod["metadata"]["uid"]
        ]

    def _reported(self) -> bool:
        stores = self._client.list(API, "NodeModelStore")
        entries = [(store.get("status") or {}).get("models") or [] for store in stores]
        return len(stores) == len(self._demo.nodes) and all(
            any(entry["digest"] == self._outcome.digest and entry.get("referenced") for entry in e)
            for e in entries
        )

    def _hub_bytes(self) -> int:
        """Return the file bytes sent by the hub and its content host."""
        requests = self._demo.hub.requests
        logged = requests.entries("*/resolve/*", host="hub") + requests.entries(host="cdn")
        return sum(entry.sent_bytes for entry in logged if entry.status in FILE_STATUSES)

    # mount metrics

    def _mounts(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        for node in self._demo.plugins:
            for result, count in _MOUNTS.findall(self._demo.metrics(node)):
                counts[result] += int(float(count))
        return counts

    def _count_mount(self, result: str, before: Counter[str]) -> None:
        """Count a Pod once under its mount's result; kubelet may have retried."""
        grown = self._mounts() - before
        if grown[result]:
            self._outcome.mounts[result] = self._outcome.mounts.get(result, 0) + 1


def _object(api_version: str, kind: str, name: str, namespace: str = "") -> Json:
    metadata: Json = {"name": name, "namespace": namespace} if namespace else {"name": name}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata}


def _nonzero_metrics(metrics: str) -> Iterator[str]:
    """Yield the plugin's own figures that are not zero, without buckets and creation times."""
    for line in metrics.splitlines():
        own = line.startswith("gpustack_model_manager_")
        if own and "_bucket" not in line and "_created" not in line and not line.endswith(" 0.0"):
            yield line


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):.1f} MiB"
