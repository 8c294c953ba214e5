"""AdmissionReview requests and responses."""

from typing import Any

import pytest

from gpustack_delivery.api_types.artifact import FINALIZER
from gpustack_delivery.api_types.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.resources import PODS, VALIDATING_WEBHOOKS
from gpustack_delivery.errors import UnreachableError
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock
from tests.unit.worker.admission.webhook_client import PLUGIN, WebhookClient

WRONG = {"huggingFace": {"repository": "a b", "revision": ""}}
BOUND = {
    "authentication.kubernetes.io/credential-id": ["JTI=1"],
    "authentication.kubernetes.io/pod-name": ["plugin-x"],
    "authentication.kubernetes.io/pod-uid": ["uid-1"],
}


@pytest.fixture
def client() -> WebhookClient:
    """A client of webhooks on an empty cluster."""
    return WebhookClient(EmulatedKube(), SteppedClock())


def test_denial_names_the_fields(client: WebhookClient) -> None:
    """A refusal is 422 Invalid, one line, with a cause for each field."""
    response = client.review("modelartifacts", new={"spec": {"source": WRONG}})
    status = response["status"]
    assert response["allowed"] is False
    assert status["code"] == 422
    assert status["reason"] == "Invalid"
    assert [cause["field"] for cause in status["details"]["causes"]] == [
        "spec.source.huggingFace.repository",
        "spec.source.huggingFace.revision",
    ]
    assert "(spec.source.huggingFace.repository); must be" in status["message"]
    assert "\n" not in status["message"]
    assert client.reviews == [("modelartifacts", "denied")]


def test_an_artifact_stored_without_a_revision_can_be_labelled(client: WebhookClient) -> None:
    """Defaulting the revision of an existing artifact would violate its immutability."""
    stored = {"spec": {"source": {"huggingFace": {"repository": "org/model"}}}}
    fields = {"operation": "UPDATE", "old": stored, "new": stored | {"metadata": {"labels": {}}}}
    response = client.review("modelartifacts", path="/mutate", **fields)
    assert response == {"uid": "review-1", "allowed": True}


@pytest.mark.parametrize(
    ("version", "allowed"),
    [
        ({"major": "1", "minor": "35"}, True),
        ({"major": "1", "minor": "30"}, False),
        (b"<html>", False),
        (UnreachableError("away"), False),
    ],
)
def test_an_image_source_needs_a_cluster_version_with_image_volumes(
    client: WebhookClient, version: Any, *, allowed: bool
) -> None:
    client.kube.raw["/version"] = version
    spec = {"source": {"image": {"reference": "x@sha256:" + "0" * 64}}}
    response = client.review("modelartifacts", new={"spec": spec})
    assert response["allowed"] is allowed
    assert allowed or response["status"]["details"]["kind"] == "ModelArtifact"


def warnings_of_deletion(client: WebhookClient) -> list[str]:
    """Review the deletion of team/qwen and return the warnings."""
    metadata = {"name": "qwen", "namespace": "team", "finalizers": [FINALIZER]}
    old = {"metadata": metadata}
    service = {"path": "/validate/secret/modelartifacts"}
    name = "modelartifacts-in-use.validate.worker.gpustack.ai"
    webhook = {"name": name, "clientConfig": {"service": service}}
    client.kube.put(VALIDATING_WEBHOOKS, {"metadata": {"name": "ours"}, "webhooks": [webhook]})
    response = client.review(
        "modelartifacts", path="/validate/secret", namespace="team", operation="DELETE", old=old
    )
    assert response["allowed"]
    return list(response["warnings"])


def put_pod(
    client: WebhookClient,
    name: str,
    *,
    artifact: str = "qwen",
    namespace: str = "team",
    attribute: str = "artifact",
    mounted: str = "model",
    **status: Any,
) -> None:
    """Store a Pod that names an artifact, and runs unless told otherwise."""
    csi = {"driver": "model.csi.gpustack.ai", "volumeAttributes": {attribute: artifact}}
    spec = {
        "containers": [{"volumeMounts": [{"name": mounted}]}],
        "volumes": [{"name": "tmp", "emptyDir": {}}, {"name": "model", "csi": csi}],
    }
    metadata = {"name": name, "namespace": namespace}
    status = {"phase": "Running"} | status
    client.kube.put(PODS, {"metadata": metadata, "spec": spec, "status": status})


def test_a_deletion_names_the_pods_that_still_mount(client: WebhookClient) -> None:
    """Deleting an artifact warns of the Pods that have it mounted, and of no others."""
    put_pod(client, "ended", phase="Succeeded")
    put_pod(client, "creating", phase="Pending")
    put_pod(client, "unused", mounted="tmp")
    put_pod(client, "other", artifact="llama")
    put_pod(client, "elsewhere", namespace="team-b")
    assert warnings_of_deletion(client) == []
    sandbox = {"type": "PodReadyToStartContainers", "status": "True"}
    put_pod(client, "pod-0", phase="Pending", conditions=[sandbox])  # it pulls its image
    for number in range(1, 7):
        attribute = "artifactName" if number % 2 else "artifact"
        put_pod(client, f"pod-{number}", attribute=attribute)
    (warning,) = warnings_of_deletion(client)
    assert "pod-0, pod-1, pod-2, pod-3, pod-4 and 2 more" in warning
    assert "new Pods cannot mount qwen" in warning
    client.kube.failing["list"] = UnreachableError("down")
    assert warnings_of_deletion(client) == []


def test_a_deletion_names_the_consumers(client: WebhookClient) -> None:
    """Deleting an artifact warns that it stays mountable while a ModelDeployment references it."""
    for name, artifact in {"chat": "qwen", "other": "llama"}.items():
        metadata = {"name": name, "namespace": "team"}
        spec = {"model": {"artifactRef": {"name": artifact}}}
        client.kube.put(MODEL_DEPLOYMENTS, {"metadata": metadata, "spec": spec})
    put_pod(client, "chat-0")
    assert warnings_of_deletion(client) == [
        "qwen stays, and new Pods can mount it, until it is no longer named by "
        "ModelDeployment chat",
        "still mounted by chat-0: they keep running",
    ]
    client.kube.missing.add("instances")
    assert len(warnings_of_deletion(client)) == 2


def test_a_failed_lookup_denies(client: WebhookClient) -> None:
    """If an API read fails, the review is denied with a 500, so that the client retries."""
    client.kube.next_errors = [UnreachableError("etcd is away", code=503)]
    response = client.review(
        "nodemodelstores/status", name="node-a", operation="UPDATE", user=PLUGIN, extra=BOUND
    )
    assert response["allowed"] is False
    assert response["status"]["code"] == 500
    assert client.reviews == [("nodemodelstores/status", "failed")]


@pytest.mark.parametrize(
    ("target", "operation"),
    [("nodemodelstores", "UPDATE"), ("modelprefetches", "DELETE"), ("widgets", "CREATE")],
)
def test_a_review_without_a_rule_is_denied(
    client: WebhookClient, target: str, operation: str
) -> None:
    """An unexpected resource or operation is denied, with a hint at the webhook configuration."""
    response = client.review(target, operation=operation)
    assert not response["allowed"]
    assert "webhook configuration" in response["status"]["message"]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"\xff",
        b'{"apiVersion": "admission.k8s.io/v1beta1", "request": {}}',
        b'{"apiVersion": "admission.k8s.io/v1"}',
        b'{"apiVersion": "admission.k8s.io/v1", "request": {"resource": 1}}',
        b'{"apiVersion": "admission.k8s.io/v1", "request": {"userInfo": {"extra": {"a": 1}}}}',
        b"[" * 100_000,
    ],
)
def test_a_body_that_is_no_admission_review_gets_a_400(client: WebhookClient, body: bytes) -> None:
    status, response = client.send("/validate/modelartifacts", body)
    assert status == 400
    assert response.count(b"\n") == 1


def test_methods_other_than_post_get_a_405(client: WebhookClient) -> None:
    assert client.send("/validate/modelartifacts", b"", method="GET")[0] == 405


VOLUME = {"csi": {"driver": "model.csi.gpustack.ai", "volumeAttributes": {"artifact": "tiny"}}}


def test_a_pod_review_fails_during_an_api_outage(client: WebhookClient) -> None:
    """The outage is a retryable 500, not a missing artifact."""
    client.kube.next_errors = [UnreachableError("the API server does not answer")]
    pod = {"spec": {"volumes": [VOLUME]}}
    response = client.review("pods", path="/mutate", group="", namespace="a", new=pod)
    assert response["status"]["code"] == 500
    assert "cannot validate this now" in response["status"]["message"]
