"""The emulated API server and hub of the soak, with a NodeModelStore and some models."""

import re
from collections.abc import Callable, Mapping, Set
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from conformance.embedded import CHART
from emulator.cluster import Cluster
from emulator.hubs import LfsRule
from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.net.http import Http
from gpustack_delivery.sources.huggingface import HuggingFace
from spec_tests.waiting import eventually
from tests.unit.store.ingesting import noise

NODE: Final = "node-a"
NAMESPACE: Final = "team-a"
VERSION: Final = "worker.gpustack.ai/v1alpha1"
_KIB: Final = 1 << 10
_RANGE: Final = re.compile(r"bytes=(\d+)-(\d+)")


@dataclass(frozen=True, slots=True)
class SoakModel:
    """An artifact and the files that its mounts must have."""

    name: str
    uid: str
    digest: str
    files: Mapping[str, bytes]
    manifest: Manifest

    @property
    def hex(self) -> str:
        """Return the digest without its algorithm."""
        return self.digest.removeprefix("sha256:")

    @property
    def size_bytes(self) -> int:
        """Return the sum of the files' sizes."""
        return sum(map(len, self.files.values()))


def contents(seed: int) -> dict[str, bytes]:
    """Return a model's files: a large one in LFS, one in git, and small, empty and nested ones."""
    return {
        "big.safetensors": noise(900 * _KIB + 77, seed),
        "deep/er/middle.bin": noise(200 * _KIB, seed + 1000),
        "deep/empty": b"",
        "config.json": b'{"seed": %d}' % seed,
    } | {f"small/{n}.txt": noise(3000 + n, seed + 2000 + n) for n in range(4)}


class SoakCluster:
    """A cluster with one NodeModelStore and some models, as a context manager.

    Args:
        high, low: the node's watermarks in percent.
        bytes_per_second: the bandwidth limit, 0 for none.
        files: returns the files of a model, given its number.
    """

    def __init__(
        self,
        *,
        models: int,
        high: int = 95,
        low: int = 50,
        bytes_per_second: int = 0,
        files: Callable[[int], dict[str, bytes]] = contents,
    ) -> None:
        self._stack = ExitStack()
        self._files = files
        self._model_count = models
        self._watermarks = {"highPercent": high, "lowPercent": low}
        self._download = {"concurrency": 4}
        if bytes_per_second:
            self._download["bytesPerSecond"] = bytes_per_second

    def __enter__(self) -> Self:
        """Start the API and the hub, and create everything."""
        with ExitStack() as stack:
            self.cluster = stack.enter_context(Cluster())
            self.cluster.apply(CHART / "crds")
            self.hub = self.cluster.add_hub()
            self._http = Http(environment={})
            stack.callback(self._http.close)
            self.kubeconfig: Path = self.cluster.kubeconfig()
            client = self.cluster.client
            client.create(
                {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
            )
            store: dict[str, Any] = {
                "apiVersion": VERSION,
                "kind": "NodeModelStore",
                "metadata": {"name": NODE},
                "spec": {
                    "watermarks": self._watermarks,
                    "download": self._download,
                    "hub": {"huggingFaceEndpoint": self.hub.url},
                    "kubelet": {},
                },
            }
            client.create(store)
            self.models = [self._model(number) for number in range(self._model_count)]
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def requested_bytes(self) -> int:
        """Return the file bytes requested since `forget_requests`."""
        total = 0
        for entry in self.hub.requests.entries(method="GET"):
            span = _RANGE.fullmatch(entry.range)
            if span and entry.status in {200, 206}:
                total += int(span[2]) - int(span[1]) + 1
        return total

    def forget_requests(self) -> None:
        """Restart the hub to end a killed plugin's pending requests, and clear its request log."""
        self.hub.stop()
        eventually(lambda: not self.hub.requests.in_flight, "the end of a dead process's requests")
        self.hub.requests.clear()
        self.hub.start()

    def reports(self, ready: Set[str], referenced: Set[str]) -> bool:
        """Return whether the node reports exactly these digests as published and in use."""
        store = self.cluster.client.get(VERSION, "NodeModelStore", NODE)
        entries = store.get("status", {}).get("models", [])
        found = {e["digest"] for e in entries if e["state"] == "Ready"}
        in_use = {e["digest"] for e in entries if e.get("referenced")}
        return found == ready and in_use == referenced

    def _model(self, number: int) -> SoakModel:
        name = f"m{number}"
        files = self._files(number)
        repository = f"org/{name}"
        self.hub.add_repository(repository, files, lfs=LfsRule(patterns=("*.safetensors",)))
        hub = HuggingFace(self.hub.url, self._http)
        commit = hub.resolve(repository, "main", None)
        manifest = Manifest.of(hub.list_tree(repository, commit, None, FileSelection()))
        digest = manifest.digest
        artifact = self.cluster.client.create(
            {
                "apiVersion": VERSION,
                "kind": "ModelArtifact",
                "metadata": {"name": name, "namespace": NAMESPACE},
                "spec": {"source": {"huggingFace": {"repository": repository}}},
            }
        )
        timestamp = "2026-01-01T00:00:00Z"
        condition = {"type": "Resolved", "status": "True", "reason": "Resolved", "message": ""}
        artifact["status"] = {
            "resolved": {"revision": commit, "manifestDigest": digest, "resolvedTime": timestamp},
            "conditions": [condition | {"lastTransitionTime": timestamp}],
        }
        self.cluster.client.update_status(artifact)
        return SoakModel(name, artifact["metadata"]["uid"], digest, files, manifest)
