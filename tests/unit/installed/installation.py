"""The chart and our processes on an emulated cluster, for behaviour outside the contract."""

import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from conformance.embedded import Embedded, host_fault
from emulator import Cluster
from emulator.clock import ManualClock
from emulator.contracts import Json
from emulator.errors import ApiError
from emulator.hubs import HuggingFaceHub
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.decisions.pods.rendering import volume
from spec_tests.waiting import eventually
from tests.unit.fakes import secret_data

NAMESPACE = "gpustack-system"
API = "worker.gpustack.ai/v1alpha1"
PUBLIC = "worker.gpustack.ai/v1"
FILES = {"config.json": b"{}\n", "model.safetensors": bytes(range(256)) * 40}


def unverified_tls_context() -> ssl.SSLContext:
    """Return a client's TLS context that checks no certificate."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@dataclass
class Installation:
    """The chart installed on an emulated cluster, whose clock moves only when a test moves it."""

    cluster: Cluster
    clock: ManualClock
    hub: HuggingFaceHub
    embedded: Embedded

    def until(self, condition: Callable[[], object], what: str, step_seconds: float = 1) -> None:
        """Advance the clock in steps until a condition holds."""

        def step() -> object:
            self.clock.advance(step_seconds)
            return condition()

        eventually(step, what, timeout_seconds=120)  # each step is work, which load stretches

    def set_settings(self, values: Mapping[str, str]) -> None:
        """Write values directly into the Settings Secret."""
        patch = {"data": secret_data(values)}
        self.cluster.client.patch("v1", "Secret", "gpustack-settings", patch, namespace=NAMESPACE)

    def artifact(self, name: str, namespace: str, repository: str = "acme/tiny") -> Json:
        """Create a ModelArtifact for a Hugging Face repository; return the stored object."""
        source = {"huggingFace": {"repository": repository, "revision": "main"}}
        metadata = {"name": name, "namespace": namespace}
        body = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata}
        return self.cluster.client.create({**body, "spec": {"source": source}})

    def resolved(self, name: str, namespace: str) -> str:
        """Wait until an artifact is resolved; return its digest."""

        def digest() -> str:
            found = self.cluster.client.get(API, "ModelArtifact", name, namespace=namespace)
            resolved: Json = (found.get("status") or {}).get("resolved") or {}
            return str(resolved.get("manifestDigest", ""))

        self.until(digest, "the artifact resolves")
        return digest()

    def refused(self, body: Json) -> ApiError:
        """Try to create an object, and return the expected error."""
        try:
            self.cluster.client.create(body)
        except ApiError as refusal:
            return refusal
        raise AssertionError(f"{body['kind']} was not refused")

    def mounted(
        self, name: str, artifact: str, namespace: str, node: str = "node-a"
    ) -> dict[str, bytes]:
        """Create a Pod with the volume of an artifact; return the files once it runs."""
        client = self.cluster.client
        found = client.get(API, "ModelArtifact", artifact, namespace=namespace)
        mount = {"name": "model", "mountPath": "/model"}
        spec = {
            "nodeName": node,
            "containers": [{"name": "main", "image": "x", "volumeMounts": [mount]}],
            "volumes": [volume(ModelArtifact.from_wire(found))],
        }
        metadata = {"name": name, "namespace": namespace}
        body = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
        return self.files(client.create(body))

    def files(self, pod: Json) -> dict[str, bytes]:
        """Wait until a Pod runs; return the files that it sees."""
        client = self.cluster.client
        metadata = pod["metadata"]

        def running() -> bool:
            read = client.get("v1", "Pod", metadata["name"], namespace=metadata["namespace"])
            return bool((read.get("status") or {}).get("phase") == "Running")

        self.until(running, "the Pod runs", 10)
        (node,) = (one for one in self.cluster.nodes if one.name == pod["spec"]["nodeName"])
        mount = node.pod_mount(pod)
        return {path: mount.read(path) for path in mount.files()}


@contextmanager
def installed(
    values: Json | None = None,
    *,
    settings: Mapping[str, str] | None = None,
    kubernetes: str = "1.30",
    before_start: Callable[[Cluster], None] = lambda _cluster: None,
) -> Iterator[Installation]:
    """Install the chart with some values and start the worker; the hub has one repository.

    `before_start` changes the cluster between the chart and the worker.
    """
    clock = ManualClock()
    with Cluster(kubernetes=kubernetes, clock=clock, translate=host_fault) as cluster:
        hub = cluster.add_hub()
        hub.add_repository("acme/tiny", FILES)
        embedded = Embedded(cluster, values=values, disk_check_seconds=3600)  # days pass quickly
        try:
            embedded.install()
            for namespace in ("team-a", "team-b"):
                named = {"metadata": {"name": namespace}}
                cluster.client.create({"apiVersion": "v1", "kind": "Namespace", **named})
            texts = {"model-artifact-huggingface-endpoint": hub.url, **(settings or {})}
            metadata = {"name": "gpustack-settings", "namespace": NAMESPACE}
            secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
            cluster.client.create({**secret, "data": secret_data(texts)})
            before_start(cluster)
            embedded.start_worker()
            cluster.settle()
            yield Installation(cluster, clock, hub, embedded)
        finally:
            embedded.close()
