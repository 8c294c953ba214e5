"""Test harness for a plugin: real files and sockets; API, mounts, disk and hub in memory."""

import http.client
import ssl
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc

from emulator.folders import remove_folder
from gpustack_delivery.api_types.node_store import SourceAccess
from gpustack_delivery.api_types.resources import (
    CONFIG_MAPS,
    EVENTS,
    MODEL_ARTIFACTS,
    MODEL_GRANTS,
    NODE_MODEL_STORES,
    Json,
)
from gpustack_delivery.csi_wire import csi_pb2
from gpustack_delivery.node.collector import CollectionResult
from gpustack_delivery.node.configuration import NOT_CONFIGURED
from gpustack_delivery.node.plugin import Plugin, PluginOptions
from gpustack_delivery.node.source_connections import SourceConnector
from gpustack_delivery.ports import Clock
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import FakeDisk, FakeMounts, ManualClock
from tests.unit.node.fake_hub import FakeHub, FakeSourceConnection, manifest_of

NAMESPACE = "gpustack-system"
NODE = "node-a"
COMMIT = "c" * 40
FILES = {"config.json": b'{"a": 1}\n', "weights/model.bin": bytes(range(256)) * 16, "empty": b""}


def read_files(folder: Path) -> dict[str, bytes]:
    """Return the content of every file below a folder, by relative path."""
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


class NodeHarness:
    """Acts as kubelet for a real plugin with a fake API server, mount table, disk and hub."""

    def __init__(self) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="node-"))
        self.kubelet = self.root / "kubelet"
        self.cache = self.root / "cache"
        self.pods = self.kubelet / "pods"
        self.pods.mkdir(parents=True)
        self.socket = self.kubelet / "plugins" / "model" / "csi.sock"
        self.clock = ManualClock()
        self.kube = EmulatedKube()
        self.mounts = FakeMounts()
        self.disk = FakeDisk(total_bytes=1_000_000_000)
        self.hub = FakeHub()
        self.connect_fault: Exception | None = None
        self.bundles: list[str] = []
        self.restarts: list[str] = []
        self._plugin: Plugin | None = None
        # The RPC deadline. Calls wait for a download only with a long one, such as kubelet's 120 s.
        self.call_seconds = 20

    @property
    def plugin(self) -> Plugin:
        """Return the running plugin."""
        assert self._plugin is not None
        return self._plugin

    def _source_connector(
        self, clock: Clock
    ) -> Callable[[SourceAccess, str], FakeSourceConnection]:
        def connect(access: SourceAccess, bundle: str) -> FakeSourceConnection:
            if self.connect_fault is not None:
                raise self.connect_fault
            self.bundles.append(bundle)
            return FakeSourceConnection(self.hub)

        return connect

    def start(self, *, wait: bool = True, fake_hub: bool = True, **changes: Any) -> None:
        """Start a plugin with `changes` to its options, and wait until it is ready."""
        options = PluginOptions(NODE, self.kubelet, self.cache, self.socket, 0, NAMESPACE)
        connect = self._source_connector if fake_hub else SourceConnector
        self._plugin = Plugin(
            replace(options, **changes),
            clock=self.clock,
            kube=self.kube,
            mounts=self.mounts,
            disk=self.disk,
            connect=connect,
            restart=self.restarts.append,
        )
        self._plugin.start()
        if wait:
            eventually(self.is_ready, "readiness")
            eventually(self._is_started, "the watches and the first configuration")

    def _is_started(self) -> bool:
        """Return whether the plugin's watches are open and its NodeModelStore is applied.

        Readiness implies neither.
        """
        plugin = self.plugin
        reporter = plugin._reporter
        informers = (plugin._artifacts, plugin._gate.grants, reporter._stores, reporter._bundles)
        has_spec = self.kube.find(NODE_MODEL_STORES, NODE) is not None
        unapplied = has_spec and plugin._configuration.problem == NOT_CONFIGURED
        return all(informer._watch for informer in informers) and not unapplied

    def start_with_mount(self, files: dict[str, bytes] = FILES) -> str:
        """Start a plugin and mount one artifact for the Pod u1; return its digest."""
        digest = self.add_artifact(files=files)
        self.start()
        self.mount(digest)
        return digest

    def start_blocked_download(self) -> str:
        """Start a plugin and a download that blocks on `hub.gate`; return the model's digest."""
        digest = self.add_artifact()
        self.hub.gate.clear()
        self.start()
        eventually(lambda: self.publish(digest)[0] == "ABORTED", "the attempt")
        eventually(lambda: self.hub.fetching == 1, "the download")
        return digest

    def stop(self) -> None:
        """Stop the plugin if one runs."""
        if self._plugin is not None:
            self._plugin.stop()
            self._plugin = None

    def restart(self) -> None:
        """Stop the plugin and start a new one on the same cache."""
        self.stop()
        self.start()

    def close(self) -> None:
        """Stop the plugin, and delete the node's temporary folder."""
        self.hub.gate.set()
        self.stop()
        remove_folder(self.root)

    def configure(self, *, generation: int = 1, **spec: object) -> None:
        """Create or replace the node's NodeModelStore."""
        fields: Json = {
            "watermarks": {"highPercent": 75, "lowPercent": 70},
            "download": {"concurrency": 4},
            "hub": {"huggingFaceEndpoint": "https://hub.example"},
            "kubelet": {},
        }
        body = {"metadata": {"name": NODE, "generation": generation}, "spec": fields | spec}
        self.kube.put(NODE_MODEL_STORES, body)

    def add_config_map(self, name: str, data: dict[str, str]) -> None:
        """Create or replace a ConfigMap in the operator's namespace."""
        self.kube.put(
            CONFIG_MAPS, {"metadata": {"name": name, "namespace": NAMESPACE}, "data": data}
        )

    def add_artifact(
        self,
        name: str = "qwen",
        namespace: str = "team-a",
        *,
        repository: str = "org/name",
        files: dict[str, bytes] = FILES,
        revision: str = COMMIT,
        secret: str = "",
    ) -> str:
        """Create a resolved ModelArtifact and its repository; return the digest."""
        self.hub.repositories[repository] = dict(files)
        digest = manifest_of(files).digest
        resolved: Json = {"manifestDigest": digest, "resolvedTime": "2026-01-01T00:00:00Z"}
        resolved |= {"revision": revision} if revision else {"digestSource": "Expected"}
        source: dict[str, object] = {"repository": repository}
        if secret:
            source["secretRef"] = {"name": secret}
        self.kube.put(
            MODEL_ARTIFACTS,
            {
                "metadata": {
                    "name": name,
                    "namespace": namespace,
                    "uid": f"uid-{namespace}-{name}",
                },
                "spec": {"source": {"huggingFace": source}},
                "status": {
                    "resolved": resolved,
                    "conditions": [{"type": "Resolved", "status": "True"}],
                },
            },
        )
        eventually(lambda: self.kube.watchers_idle, "the plugin's watch event")
        return digest

    def add_granted(self, name: str = "qwen", *, files: dict[str, bytes] = FILES) -> str:
        """Create an artifact that has only an `expectedDigest`, and its ModelGrant."""
        spec = {"namespace": "team-a", "manifestDigest": manifest_of(files).digest}
        self.kube.put(MODEL_GRANTS, {"metadata": {"name": name}, "spec": spec})
        return self.add_artifact(name, files=files, revision="")

    def target(self, pod: str = "u1") -> Path:
        """Return the mount path of a Pod's volume, and create its parent folder as kubelet does."""
        target = self.pods / pod / "volumes" / "kubernetes.io~csi" / "model" / "mount"
        target.parent.mkdir(parents=True, exist_ok=True)
        return target

    def publish(
        self,
        digest: str,
        pod: str = "u1",
        *,
        namespace: str = "team-a",
        name: str = "qwen",
        token: str = "",
        layout: str = "",
        **changes: object,
    ) -> tuple[str, str]:
        """Call NodePublishVolume; return the name of the gRPC status code and the message.

        `changes` override fields of the request. The key `attributes` replaces the volume
        attributes `artifact`, `artifactUID` and `manifestDigest`.
        """
        uid = f"uid-{namespace}-{name}"
        attributes: Any = changes.pop("attributes", None)
        secrets = {"token": token} if token else {}
        optional = {"layout": layout} if layout else {}
        fields: dict[str, object] = {
            "volume_id": f"csi-{pod}",
            "target_path": str(self.target(pod)),
            "volume_capability": csi_pb2.VolumeCapability(
                mount=csi_pb2.VolumeCapability.MountVolume()
            ),
            "readonly": True,
            "secrets": secrets,
            "volume_context": {
                **(attributes or {"artifact": name, "artifactUID": uid, "manifestDigest": digest}),
                "csi.storage.k8s.io/pod.namespace": namespace,
                "csi.storage.k8s.io/pod.name": pod,
                "csi.storage.k8s.io/pod.uid": pod,
                "csi.storage.k8s.io/ephemeral": "true",
                **optional,
            },
        }
        return self.call("NodePublishVolume", csi_pb2.NodePublishVolumeRequest(**fields | changes))

    def unpublish(self, pod: str = "u1", **changes: str) -> tuple[str, str]:
        """Call NodeUnpublishVolume."""
        fields = {"volume_id": f"csi-{pod}", "target_path": str(self.target(pod))} | changes
        return self.call("NodeUnpublishVolume", csi_pb2.NodeUnpublishVolumeRequest(**fields))

    def call_empty(self, path: str, response: Any) -> Any:
        """Call an RPC with an empty request; return its response."""
        with grpc.insecure_channel(f"unix:{self.socket}") as channel:
            call = channel.unary_unary(path, response_deserializer=response.FromString)
            return call(b"", timeout=20, wait_for_ready=True)

    def call(self, method: str, request: Any) -> tuple[str, str]:
        """Call an RPC of the CSI Node service; return the gRPC code's name and the message."""
        with grpc.insecure_channel(f"unix:{self.socket}") as channel:
            call = channel.unary_unary(f"/csi.v1.Node/{method}")
            try:
                call(request.SerializeToString(), timeout=self.call_seconds, wait_for_ready=True)
            except grpc.RpcError as error:
                return error.code().name, error.details()
        return "OK", ""

    def advance_until(self, condition: Callable[[], object], what: str = "the condition") -> None:
        """Advance the clock in small steps until a condition holds."""

        def stepped() -> object:
            self.clock.advance(5)
            return condition()

        eventually(stepped, what)

    def mount(self, digest: str, pod: str = "u1", **fields: Any) -> None:
        """Retry NodePublishVolume until it succeeds, as kubelet does."""
        responses: list[tuple[str, str]] = []

        def done() -> bool:
            responses.append(self.publish(digest, pod, **fields))
            return responses[-1][0] == "OK"

        eventually(done, "a mount", instead=lambda: responses[-1])
        # Write the last-use time now, or the reporter would while the test reads the cache.
        self.plugin._cache.digest_records.write_uses()

    def wait_for_attempts(self) -> None:
        """Wait until all download attempts have ended, which is after their trees are published."""
        eventually(lambda: not self.plugin._attempts.running(), "the end of all attempts")

    def cache_holds(self, name: str) -> bool:
        """Say whether a file or folder of this name is anywhere in the cache."""
        return any(name in folders + files for _, folders, files in self.cache.walk())

    def collect(self) -> CollectionResult:
        """Run the cache's garbage collection now."""
        return self.plugin._collector.collect()

    def https(self, path: str, method: str = "GET") -> tuple[int, bytes]:
        """Send a request to the secure port; return the status and the body."""
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.plugin.secure_port, context=context, timeout=20
        )
        try:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def is_ready(self) -> bool:
        """Say whether /readyz answers 200."""
        return self.https("/readyz")[0] == 200

    def metric(self, line: str) -> float:
        """Return a metric's value by its name and labels."""
        for found in self.https("/metrics")[1].decode().splitlines():
            if found.rpartition(" ")[0] == line:
                return float(found.rpartition(" ")[2])
        raise AssertionError(f"no metric {line}")

    def status(self) -> Json:
        """Return the status of our NodeModelStore as the API has it."""
        body = self.kube.find(NODE_MODEL_STORES, NODE)
        assert body is not None
        found: Json = body.get("status") or {}
        return found

    def model(self, digest: str) -> Json:
        """Return a digest's entry in the NodeModelStore's status, or {} if there is none."""
        return next((m for m in self.status().get("models", []) if m["digest"] == digest), {})

    def condition(self, kind: str) -> Json:
        """Return the NodeModelStore's condition of a type, or {} if there is none."""
        return next((c for c in self.status().get("conditions", []) if c["type"] == kind), {})

    def events(self, reason: str) -> list[Json]:
        """Return the Events of a reason."""
        return [event for event in self.kube.all(EVENTS) if event["reason"] == reason]

    def tree(self, digest: str) -> Path:
        """Return the path of a digest's published tree."""
        return self.cache / "published" / digest.removeprefix("sha256:") / "tree"

    def reference_files(self) -> list[Path]:
        """Return the files in the cache's ledger that record which volumes use a model."""
        return list((self.cache / "ledger" / "refs").iterdir())
