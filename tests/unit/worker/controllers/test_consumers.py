"""The Events of a ModelDeployment that creates no Pods."""

import pytest

from gpustack_delivery.api_types.consumers import INSTANCES, MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.resources import EVENTS, MODEL_ARTIFACTS, Json
from gpustack_delivery.worker.controllers.consumers import Consumers
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness

GOOD = {"spec": {"containers": [{"name": "main", "image": "x"}]}}
REFUSED = {
    "metadata": {"name": "refused", "namespace": "team"},
    "spec": {"source": {"huggingFace": {"repository": "demo/model"}}},
    "status": {
        "conditions": [
            {
                "type": "Resolved",
                "status": "False",
                "reason": "AccessDenied",
                "message": "HTTP 401",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }
        ]
    },
}
MISSPELLED = {"spec": {"container": [{"name": "main", "image": "x"}]}}


@pytest.mark.parametrize(
    ("artifact", "template", "reason", "word"),
    [
        ("minilmm", GOOD, "ArtifactMissing", "there is no ModelArtifact minilmm in team"),
        ("refused", GOOD, "ArtifactNotResolved", "wait for the ModelArtifact refused: HTTP 401"),
        ("minilmm", MISSPELLED, "InvalidTemplate", "spec.containers"),
    ],
)
def test_a_deployment_that_makes_no_pods_says_why(
    artifact: str, template: Json, reason: str, word: str
) -> None:
    """An artifact that cannot be mounted or a misspelled template is an event of the deployment."""
    kube = EmulatedKube()
    role = {"name": "serve", "replicas": 1, "template": template}
    spec = {"model": {"artifactRef": {"name": artifact}}, "roles": [role]}
    kube.put(MODEL_DEPLOYMENTS, {"metadata": {"name": "d", "namespace": "team"}, "spec": spec})
    kube.put(MODEL_ARTIFACTS, REFUSED)
    run = ControllerHarness(kube)
    run.controllers += [Consumers(run.context, kind) for kind in (MODEL_DEPLOYMENTS, INSTANCES)]
    with run:
        (event,) = kube.all(EVENTS)
    assert event["reason"] == reason
    assert word in event["message"]
