"""The webhooks' wire: reviews as an API server sends them, and the answers it understands."""

from __future__ import annotations

import json
from typing import Any, NoReturn

import pytest

from gpustack_delivery.errors import Unreachable
from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.vocabulary.artifact import FINALIZER
from gpustack_delivery.vocabulary.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.vocabulary.resources import GROUP, PODS, Json
from gpustack_delivery.worker.lookups import Lookups
from gpustack_delivery.worker.prefetch_admission import PrefetchAdmission
from gpustack_delivery.worker.webhooks import Webhooks
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.world import NAMESPACE, SteppedClock

WORKER = "system:serviceaccount:gpustack-system:worker"
PLUGIN = "system:serviceaccount:gpustack-system:model-manager"
WRONG = {"huggingFace": {"repository": "a b", "revision": ""}}
BOUND = {
    "authentication.kubernetes.io/credential-id": ["JTI=1"],
    "authentication.kubernetes.io/pod-name": ["plugin-x"],
    "authentication.kubernetes.io/pod-uid": ["uid-1"],
}


class Log:
    """Records reviews."""

    def __init__(self) -> None:
        self.reviews: list[tuple[str, str]] = []

    def reviewed(self, resource: str, result: str) -> None:
        """Note a review."""
        self.reviews.append((resource, result))


class Caller:
    """The API server, as far as it calls webhooks."""

    def __init__(self, *, completes_volumes: bool = False) -> None:
        self.kube = EmulatedKube()
        self.log = Log()
        clock = SteppedClock()
        admission = PrefetchAdmission(self.kube, clock)  # not started: it asks the API each time
        lookups = Lookups(self.kube, clock)
        self.webhooks = Webhooks(
            lookups,
            self.log,
            admission,
            worker_username=WORKER,
            plugin_username=PLUGIN,
            namespace=NAMESPACE,
            completes_volumes=completes_volumes,
        )

    def send(self, path: str, body: bytes, method: str = "POST") -> tuple[int, bytes]:
        """Send anything."""
        request = Request(method, path, path, "timeout=10s", Headers(), body)
        response = self.webhooks.handle(request)
        assert isinstance(response.body, bytes)
        return response.status, response.body

    def ask(self, target: str, *, path: str = "/validate", **facts: Any) -> Json:
        """Send a review; return its response."""
        resource, _, subresource = target.partition("/")
        request = {
            "uid": "review-1",
            "resource": {"group": facts.get("group", GROUP), "resource": resource},
            "kind": {"kind": "ModelArtifact"},
            "name": facts.get("name", "x"),
            "namespace": facts.get("namespace", ""),
            "operation": facts.get("operation", "CREATE"),
            "userInfo": {"username": facts.get("user", "tenant"), "extra": facts.get("extra")},
            "object": facts.get("new"),
            "oldObject": facts.get("old"),
        }
        if subresource:
            request["subResource"] = subresource
        review = {"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1"}
        status, body = self.send(
            f"{path}/{target}", json.dumps(review | {"request": request}).encode()
        )
        assert status == 200
        answer = json.loads(body)
        assert (answer["kind"], answer["apiVersion"]) == (review["kind"], review["apiVersion"])
        response: Json = answer["response"]
        assert response["uid"] == "review-1"
        return response


@pytest.fixture
def caller() -> Caller:
    """Return an API server with our webhooks."""
    return Caller()


def test_denial_names_the_fields(caller: Caller) -> None:
    """A refusal is 422 Invalid, one line, with a cause for each field."""
    response = caller.ask("modelartifacts", new={"spec": {"source": WRONG}})
    status = response["status"]
    assert (response["allowed"], status["code"], status["reason"]) == (False, 422, "Invalid")
    assert [cause["field"] for cause in status["details"]["causes"]] == [
        "spec.source.huggingFace.repository",
        "spec.source.huggingFace.revision",
    ]
    assert "(spec.source.huggingFace.repository); must be" in status["message"]
    assert "\n" not in status["message"]
    assert caller.log.reviews == [("modelartifacts", "denied")]


def test_an_artifact_stored_without_a_revision_can_be_labelled(caller: Caller) -> None:
    """One that was made before the webhooks: what is added to its spec would be refused."""
    stored = {"spec": {"source": {"huggingFace": {"repository": "org/model"}}}}
    facts = {"operation": "UPDATE", "old": stored, "new": stored | {"metadata": {"labels": {}}}}
    response = caller.ask("modelartifacts", path="/mutate", **facts)
    assert response == {"uid": "review-1", "allowed": True}


@pytest.mark.parametrize(
    ("version", "allowed"),
    [
        ({"major": "1", "minor": "35"}, True),
        ({"major": "1", "minor": "30"}, False),
        (b"<html>", False),
        (Unreachable("away"), False),
    ],
)
def test_images_ask_for_the_clusters_version(
    caller: Caller, version: Any, *, allowed: bool
) -> None:
    """An image source passes only where the cluster mounts it; a refusal names the kind."""
    caller.kube.raw["/version"] = version
    spec = {"source": {"image": {"reference": "x@sha256:" + "0" * 64}}}
    answer = caller.ask("modelartifacts", new={"spec": spec})
    assert answer["allowed"] is allowed
    assert allowed or answer["status"]["details"]["kind"] == "ModelArtifact"


def warnings_of_deletion(caller: Caller) -> list[str]:
    """Have the artifact `qwen` of `team` deleted, which always passes."""
    metadata = {"name": "qwen", "namespace": "team", "finalizers": [FINALIZER]}
    old = {"metadata": metadata}
    answer = caller.ask("modelartifacts", namespace="team", operation="DELETE", old=old)
    assert answer["allowed"]
    return list(answer["warnings"])


def put_pod(
    caller: Caller, name: str, *, artifact: str = "qwen", namespace: str = "team", **status: Any
) -> None:
    """Store a Pod that names an artifact, and runs unless told otherwise."""
    csi = {"driver": "model.csi.gpustack.ai", "volumeAttributes": {"artifact": artifact}}
    spec = {"volumes": [{"name": "tmp", "emptyDir": {}}, {"name": "model", "csi": csi}]}
    metadata = {"name": name, "namespace": namespace}
    status = {"phase": "Running"} | status
    caller.kube.put(PODS, {"metadata": metadata, "spec": spec, "status": status})


def test_a_deletion_names_the_pods_that_still_mount(
    caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pods that ended or wait for the mount, other models and namespaces are no reason for a
    word.
    """
    put_pod(caller, "ended", phase="Succeeded")
    put_pod(caller, "creating", phase="Pending")
    put_pod(caller, "other", artifact="llama")
    put_pod(caller, "elsewhere", namespace="team-b")
    assert warnings_of_deletion(caller) == []
    sandbox = {"type": "PodReadyToStartContainers", "status": "True"}
    put_pod(caller, "pod-0", phase="Pending", conditions=[sandbox])  # such as one that pulls
    for number in range(1, 7):
        put_pod(caller, f"pod-{number}")
    (warning,) = warnings_of_deletion(caller)
    assert "pod-0, pod-1, pod-2, pod-3, pod-4 and 2 more" in warning
    assert "new Pods cannot mount qwen" in warning

    def fail(*_: object) -> NoReturn:
        raise Unreachable("away")

    monkeypatch.setattr(caller.kube, "list_page", fail)
    assert warnings_of_deletion(caller) == []


def test_a_deletion_names_who_holds_the_artifact(caller: Caller) -> None:
    """It waits for them, and new Pods mount the artifact meanwhile."""
    for name, artifact in {"chat": "qwen", "other": "llama"}.items():
        metadata = {"name": name, "namespace": "team"}
        spec = {"model": {"artifactRef": {"name": artifact}}}
        caller.kube.put(MODEL_DEPLOYMENTS, {"metadata": metadata, "spec": spec})
    put_pod(caller, "chat-0")
    assert warnings_of_deletion(caller) == [
        "qwen stays, and new Pods can mount it, until it is no longer named by "
        "ModelDeployment chat",
        "still mounted by chat-0: these run on",
    ]
    caller.kube.missing.add("instances")
    assert len(warnings_of_deletion(caller)) == 2


def test_a_failed_lookup_denies(caller: Caller) -> None:
    """An API that does not answer refuses with an internal error, so that kubelet tries again."""
    caller.kube.trouble = [Unreachable("etcd is away", code=503)]
    response = caller.ask(
        "nodemodelstores/status", name="node-a", operation="UPDATE", user=PLUGIN, extra=BOUND
    )
    assert (response["allowed"], response["status"]["code"]) == (False, 500)
    assert caller.log.reviews == [("nodemodelstores/status", "failed")]


@pytest.mark.parametrize(
    ("target", "operation"),
    [("nodemodelstores", "UPDATE"), ("modelprefetches", "DELETE"), ("widgets", "CREATE")],
)
def test_a_review_without_a_rule_is_denied(caller: Caller, target: str, operation: str) -> None:
    """A review nobody has a rule for is refused with what to change in the configuration."""
    response = caller.ask(target, operation=operation)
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
def test_garbage_is_refused(caller: Caller, body: bytes) -> None:
    """What is no review is answered with 400 and one line."""
    status, answer = caller.send("/validate/modelartifacts", body)
    assert status == 400
    assert answer.count(b"\n") == 1


def test_only_post(caller: Caller) -> None:
    """A browser is told how webhooks are called."""
    assert caller.send("/validate/modelartifacts", b"", method="GET")[0] == 405


VOLUME = {"csi": {"driver": "model.csi.gpustack.ai", "volumeAttributes": {"artifact": "tiny"}}}


def test_a_pod_review_fails_during_an_api_outage() -> None:
    """An outage is no missing artifact: the Pod is to be tried again."""
    caller = Caller(completes_volumes=True)
    caller.kube.trouble = [Unreachable("the API server does not answer")]
    pod = {"spec": {"volumes": [VOLUME]}}
    response = caller.ask("pods", path="/mutate", group="", namespace="a", new=pod)
    assert response["status"]["code"] == 500
    assert "cannot judge this now" in response["status"]["message"]
