"""Helpers that create artifacts, Secrets and Pods in an emulated installation."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from emulator.contracts import Json
from gpustack_delivery.api_types.sources.purposes import SEND_TO
from spec_tests.targets.loopback import free_port
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, Installation, installed

WEIGHTS = hashlib.shake_128().digest(300_000)
FILES = {"config.json": b"{}\n", "ü +=%/model.safetensors": WEIGHTS}


@dataclass
class Tenants:
    """Acts as the tenants of an installation. Each artifact gets a Secret with the same name."""

    installation: Installation

    def create(
        self,
        name: str,
        namespace: str,
        source: Json,
        secret: Mapping[str, str],
        send_to: str = "",
        **spec: object,
    ) -> None:
        """Create an artifact and its Secret."""
        client = self.installation.cluster.client
        metadata = {"name": name, "namespace": namespace}
        data = secret_data(secret)
        marked = {**metadata, "annotations": {SEND_TO: send_to} if send_to else {}}
        client.create({"apiVersion": "v1", "kind": "Secret", "metadata": marked, "data": data})
        member = {kind: {**fields, "secretRef": {"name": name}} for kind, fields in source.items()}
        body = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata}
        client.create({**body, "spec": {"source": member, **spec}})

    def replace_secret(self, name: str, namespace: str, secret: Mapping[str, str]) -> None:
        """Give an artifact another credential."""
        patch = {"data": secret_data(secret)}
        self.installation.cluster.client.patch("v1", "Secret", name, patch, namespace=namespace)

    def unresolved(self, name: str, namespace: str) -> str:
        """Wait until an artifact has Resolved=False; return the reason and the message."""

        def refusal() -> str:
            client = self.installation.cluster.client
            status = client.get(API, "ModelArtifact", name, namespace=namespace).get("status") or {}
            found = (one for one in status.get("conditions", ()) if one["type"] == "Resolved")
            return "".join(
                f"{c['reason']}: {c['message']}" for c in found if c["status"] == "False"
            )

        self.installation.until(refusal, "the artifact is refused", 20)
        return refusal()

    def pod(self, name: str, namespace: str, node: str, **attributes: str) -> Json:
        """Create a Pod that names an artifact."""
        csi = {
            "driver": "model.csi.gpustack.ai",
            "readOnly": True,
            "volumeAttributes": {"artifactName": name, **attributes},
            "nodePublishSecretRef": {"name": name},
        }
        mount = {"name": "model", "mountPath": "/model"}
        spec = {
            "nodeName": node,
            "containers": [{"name": "main", "image": "x", "volumeMounts": [mount]}],
            "volumes": [{"name": "model", "csi": csi}],
        }
        metadata = {"name": f"{name}-{node}", "namespace": namespace}
        body = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
        return self.installation.cluster.client.create(body)

    def entry(self, node: str, digest: str, state: str) -> Json:
        """Wait until a node reports a digest in a state; return that entry."""

        def entries() -> list[Json]:
            store = self.installation.cluster.client.get(API, "NodeModelStore", node)
            models = (store.get("status") or {}).get("models", ())
            return [one for one in models if (one["digest"], one["state"]) == (digest, state)]

        self.installation.until(entries, f"{node} reports {state}", 5)
        return entries()[0]

    def everything_said(self) -> str:
        """Return all Events, ModelArtifacts and NodeModelStores as one searchable string."""
        client = self.installation.cluster.client
        kinds = (("v1", "Event"), (API, "ModelArtifact"), (API, "NodeModelStore"))
        return str([client.list(*kind) for kind in kinds])


@contextmanager
def tenants_with(
    settings: Mapping[str, str], nodes: Sequence[str] = ("node-a", "node-b")
) -> Iterator[Tenants]:
    """Yield the `Tenants` of an emulated installation with these Settings and nodes."""
    with installed({"modelManager": {"port": free_port()}}, settings=settings) as installation:
        for name in nodes:
            installation.embedded.start_plugin(installation.cluster.add_node(name))
        yield Tenants(installation)
