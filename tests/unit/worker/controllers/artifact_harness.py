"""Runs the artifact controller on a small cluster."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, Json
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.worker.controllers.artifact_sources import ArtifactSources
from gpustack_delivery.worker.controllers.artifacts import Artifacts
from gpustack_delivery.worker.controllers.digest_index import DigestIndex
from gpustack_delivery.worker.controllers.role_keys import RoleKeys
from gpustack_delivery.worker.metrics import WorkerMetrics
from gpustack_delivery.worker.node_health import NodeJudge
from gpustack_delivery.worker.source_clients import SourceClients
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.fake_hub import FakeHub
from tests.unit.worker.harness import NAMESPACE, ControllerHarness

DAY = 86400.0
WORKER = f"system:serviceaccount:{NAMESPACE}:worker"
HUB_SOURCE = {"huggingFace": {"repository": "org/model", "revision": "main"}}
HEALTHY = "True/Resolved False/Healthy"
DEPLOYMENT: Json = {
    "metadata": {"name": "chat", "namespace": "team"},
    "spec": {"model": {"artifactRef": {"name": "model"}}},
}
DENIED = SourceError(ResolutionReason.ACCESS_DENIED, "the hub answers HTTP 403")


class ArtifactHarness(ControllerHarness):
    """The artifact controller with a fake hub."""

    def __init__(
        self,
        kube: EmulatedKube | None = None,
        hub: FakeHub | None = None,
        secrets_in: str = "",
        seeds: dict[str, str] | None = None,
    ) -> None:
        kube = kube or EmulatedKube()
        hub = hub or FakeHub()
        super().__init__(kube, secrets_in, seeds=seeds)
        self.hub = hub
        self.metrics = WorkerMetrics()
        hubs = SourceClients(kube, NAMESPACE, self.settings.values_for_source, hub.open)
        keys = RoleKeys(self.context, hubs, username=WORKER)
        sources = ArtifactSources(kube, self.informers, hubs, self.events, self.clock, keys)
        context = replace(self.context, observer=self.metrics)
        nodes = NodeJudge(self.context)
        self.controllers += [
            nodes,
            keys,
            Artifacts(context, DigestIndex(self.informers), nodes, sources),
        ]

    def create(self, source: Json = HUB_SOURCE, **spec: Any) -> None:
        """Create the ModelArtifact team/model, and wait until the controllers are idle."""
        metadata = {"name": "model", "namespace": "team"}
        self.kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": {"source": source, **spec}})
        self.settle()

    @property
    def body(self) -> Json:
        """The artifact as stored."""
        return self.kube.stored(MODEL_ARTIFACTS, "model", "team")

    @property
    def resolved(self) -> Json:
        """The artifact's `status.resolved`, or an empty dict."""
        resolved: Json = self.body.get("status", {}).get("resolved", {})
        return resolved

    @property
    def condition_summary(self) -> str:
        """The artifact's conditions as "status/reason", except Withheld."""
        conditions = self.body.get("status", {}).get("conditions", [])
        return " ".join(
            f"{item['status']}/{item['reason']}"
            for item in conditions
            if item["type"] != "Withheld"
        )
