"""The Events of a ModelDeployment that creates no Pods, and which outdated Pods it deletes."""

import json

import pytest

from gpustack_delivery.api_types.consumers import INSTANCES, MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import EVENTS, MODEL_ARTIFACTS, PODS, Json
from gpustack_delivery.decisions.pods.consuming import CONSUMER_LABEL, MODELS_ANNOTATION
from gpustack_delivery.worker.controllers.consumers import Consumers
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness

GOOD = {"spec": {"containers": [{"name": "main", "image": "x"}]}}
REFUSED: Json = {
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
        assert "container" not in repr(run.informers.deployments.items()), "a cached template"
    assert event["reason"] == reason
    assert word in event["message"]


@pytest.mark.parametrize(
    ("before", "deleted"),
    [
        ([("old", True), ("new", False), ("old", True)], set()),
        ([("old", True), ("old", False), ("new", False)], {1}),
        ([("new", True), ("old", True), ("old", True)], {1}),
    ],
)
def test_a_serving_pod_is_replaced_only_while_all_others_serve(
    before: list[tuple[str, bool]], deleted: set[int]
) -> None:
    """Each Pod has a folder of one claim, and is ready or not."""
    kube = EmulatedKube()
    role = {"name": "serve", "replicas": 3, "template": GOOD}
    spec = {"model": {"artifactRef": {"name": "refused"}}, "roles": [role]}
    kube.put(MODEL_DEPLOYMENTS, {"metadata": {"name": "d", "namespace": "team"}, "spec": spec})
    owner = Metadata.from_wire(kube.all(MODEL_DEPLOYMENTS)[0]).as_controller(MODEL_DEPLOYMENTS)
    resolved = REFUSED["status"]["conditions"][0] | {"status": "True", "reason": "Resolved"}
    source = {"persistentVolumeClaim": {"claimName": "weights", "path": "new"}}
    status = {"conditions": [resolved], "resolved": {"resolvedTime": "2026-01-01T00:00:00Z"}}
    kube.put(MODEL_ARTIFACTS, REFUSED | {"spec": {"source": source}, "status": status})
    for number, (path, ready) in enumerate(before):
        metadata = {
            "name": f"d-serve-{number}",
            "namespace": "team",
            "labels": {CONSUMER_LABEL: MODEL_DEPLOYMENTS.plural, "number": str(number)},
            "annotations": {MODELS_ANNOTATION: json.dumps({"model": f"weights/{path}"})},
            "ownerReferences": [owner],
        }
        mount = {"name": "model", "mountPath": "/model", "subPath": path}
        pod = {
            "containers": [{"name": "main", "image": "x", "volumeMounts": [mount]}],
            "volumes": [{"name": "model", "persistentVolumeClaim": {"claimName": "weights"}}],
        }
        state = {"conditions": [{"type": "Ready", "status": str(ready)}]}
        kube.put(PODS, {"metadata": metadata, "spec": pod, "status": state})
    run = ControllerHarness(kube)
    run.controllers.append(Consumers(run.context, MODEL_DEPLOYMENTS))
    with run:
        left = {pod["metadata"]["labels"].get("number") for pod in kube.all(PODS)}
        assert {event["reason"] for event in kube.all(EVENTS)} == {"OtherModel"}
    assert {number for number in range(3) if str(number) not in left} == deleted
