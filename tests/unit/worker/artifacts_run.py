"""Runs the artifact controller on a small cluster."""

from __future__ import annotations

import base64
from typing import Any

from gpustack_delivery.adapters.hub_timeouts import HubTimeouts
from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.vocabulary.resources import MODEL_ARTIFACTS, SECRETS, Json
from gpustack_delivery.worker.artifact_sources import ArtifactSources
from gpustack_delivery.worker.artifacts import Artifacts
from gpustack_delivery.worker.digest_index import DigestIndex
from gpustack_delivery.worker.hubs import Hubs
from gpustack_delivery.worker.metrics import Metrics
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.fake_hub import FakeHub
from tests.unit.worker.world import NAMESPACE, ControllerRun

DAY = 86400.0
HUB_SOURCE = {"huggingFace": {"repository": "org/model", "revision": "main"}}
PRIVATE = {"huggingFace": HUB_SOURCE["huggingFace"] | {"secretRef": {"name": "hf"}}}
DEPLOYMENT: Json = {
    "metadata": {"name": "chat", "namespace": "team"},
    "spec": {"model": {"artifactRef": {"name": "model"}}},
}
DENIED = HubFault(ResolutionReason.ACCESS_DENIED, "the hub answers HTTP 403")


class Run(ControllerRun):
    """One worker's artifacts on one cluster with one hub."""

    def __init__(self, kube: EmulatedKube, hub: FakeHub) -> None:
        super().__init__(kube)
        self.hub, self.metrics = hub, Metrics()
        hubs = Hubs(kube, NAMESPACE, self.settings.values, hub.open)
        timeouts = HubTimeouts(self.clock)
        artifacts = Artifacts(
            kube=kube,
            clock=self.clock,
            observer=self.metrics,
            informers=self.informers,
            digest_index=DigestIndex(self.informers),
            sources=ArtifactSources(kube, self.informers, hubs, self.events, timeouts),
            settings=self.settings,
        )
        self.controllers.append(artifacts)

    def create(self, source: Json = HUB_SOURCE, **spec: Any) -> None:
        """Create the artifact and let it settle."""
        metadata = {"name": "model", "namespace": "team"}
        self.kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": {"source": source, **spec}})
        self.rest()

    def put_secret(self, token: str | None, name: str = "hf") -> None:
        """Create or replace the artifact's Secret."""
        data = {} if token is None else {"token": base64.b64encode(token.encode()).decode()}
        self.kube.put(SECRETS, {"metadata": {"name": name, "namespace": "team"}, "data": data})
        self.rest()

    @property
    def body(self) -> Json:
        """The artifact as stored."""
        body = self.kube.find(MODEL_ARTIFACTS, "model", "team")
        assert body is not None
        return body

    @property
    def resolved(self) -> Json:
        """What it resolved to, empty for nothing."""
        resolved: Json = self.body.get("status", {}).get("resolved", {})
        return resolved

    @property
    def condition_summary(self) -> str:
        """Both conditions in short."""
        conditions = self.body.get("status", {}).get("conditions", [])
        return " ".join(f"{item['status']}/{item['reason']}" for item in conditions)

    def statuses(self) -> list[str]:
        """Every status that was written, as the Resolved condition's reason."""
        return [write["status"]["conditions"][0]["reason"] for write in self.kube.writes]


HEALTHY = "True/Resolved False/Healthy"


def started(kube: EmulatedKube | None = None, hub: FakeHub | None = None) -> Run:
    """Return the controller on a cluster."""
    return Run(kube or EmulatedKube(), hub or FakeHub())
