"""What the webhooks tell a caller who reaches the worker's port, but is not the API server."""

import base64
import http.client
import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from emulator.contracts import Json
from gpustack_delivery.worker import operator
from tests.chart.charts import VALUES, ours
from tests.unit.installed.installation import (
    API,
    FILES,
    NAMESPACE,
    Installation,
    installed,
    unverified_tls_context,
)
from tests.unit.installed.test_pod_webhooks import DRIVER, INLINE, pod, stored

REGISTRATION = "admissionregistration.k8s.io/v1"
OF_PODS = ("MutatingWebhookConfiguration", "zz-gpustack-delivery-pods")
OF_ARTIFACTS = ("ValidatingWebhookConfiguration", "gpustack-delivery")
CREATION = {"resource": {"resource": "pods"}, "operation": "CREATE"}
DELETION = {
    "resource": {"group": "worker.gpustack.ai", "resource": "modelartifacts"},
    "operation": "DELETE",
    "oldObject": {"metadata": {"name": "tiny", "namespace": "team-a"}},
}


@pytest.fixture(scope="module")
def installation() -> Iterator[Installation]:
    """Yield an installation in which the Pod `server` on node-a has mounted the artifact `tiny`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operator, "LOOKUP_TIMEOUT_SECONDS", 60.0)
        with installed({"volumeWebhook": {"enabled": True}}) as one:
            one.embedded.start_plugin(one.cluster.add_node("node-a"))
            one.artifact("tiny", "team-a")
            one.resolved("tiny", "team-a")
            assert one.mounted("server", "tiny", "team-a") == FILES
            one.until(lambda: "affinity" in stored(one, pod(INLINE)), "node-a is preferred")
            yield one


def ask(one: Installation, path: str, request: Json) -> tuple[int, str]:
    """Send a review without a credential; return the status, and the text with its patch."""
    host, port = one.cluster.webhooks.routes[NAMESPACE, "gpustack-delivery-worker"]
    review = {"apiVersion": "admission.k8s.io/v1", "request": {"namespace": "team-a", **request}}
    tls = unverified_tls_context()
    with closing(http.client.HTTPSConnection(host, port, timeout=60, context=tls)) as connection:
        connection.request("POST", path, json.dumps(review))
        response = connection.getresponse()
        text = response.read().decode()
    if response.status == 200:
        text += base64.b64decode(json.loads(text)["response"].get("patch", "")).decode()
    return response.status, text


def failing_open(one: Installation, kind: str, name: str) -> tuple[Json, Json]:
    """Return a configuration, and the Service reference of its webhook that fails open."""
    found = one.cluster.client.get(REGISTRATION, kind, name)
    (webhook,) = (each for each in found["webhooks"] if each["failurePolicy"] == "Ignore")
    return found, webhook["clientConfig"]["service"]


def test_no_answer_holds_the_digest(installation: Installation) -> None:
    found = installation.cluster.client.get(API, "ModelArtifact", "tiny", namespace="team-a")
    for given in ({}, {"artifactUID": found["metadata"]["uid"]}, {"manifestDigest": "guess"}):
        source = {"csi": {"driver": DRIVER, "volumeAttributes": {"artifact": "tiny", **given}}}
        status, text = ask(installation, "/mutate", CREATION | {"object": pod(source)})
        assert status == 200
        assert found["status"]["resolved"]["manifestDigest"] not in text


@pytest.mark.parametrize(
    ("configuration", "route", "review", "revealed"),
    [
        (OF_PODS, "/placement", CREATION | {"object": pod(INLINE)}, "node-a"),
        (OF_ARTIFACTS, "/validate", DELETION, "server"),
    ],
)
def test_only_the_configured_path_learns_of_nodes_and_pods(
    installation: Installation, configuration: tuple[str, str], route: str, review: Json, revealed
) -> None:
    for guess in (route, f"{route}/", f"{route}/{'0' * 32}"):
        status, text = ask(installation, guess, review)
        assert (status, revealed in text) == (403, False)
    _, service = failing_open(installation, *configuration)
    assert revealed in ask(installation, service["path"], review)[1]


@pytest.mark.parametrize("policy", ["Ignore", "Fail"])
def test_a_changed_failure_policy_changes_no_answer(
    installation: Installation, policy: str
) -> None:
    """During an outage, an administrator may let all webhooks fail open, with their fixed paths."""
    client = installation.cluster.client
    configuration, service = failing_open(installation, *OF_ARTIFACTS)
    changed = [one | {"failurePolicy": policy} for one in configuration["webhooks"]]
    client.patch(REGISTRATION, *OF_ARTIFACTS, {"webhooks": changed})
    try:
        assert ask(installation, "/validate", DELETION)[0] == 403
        assert "server" in ask(installation, service["path"], DELETION)[1]
    finally:
        client.patch(REGISTRATION, *OF_ARTIFACTS, {"webhooks": configuration["webhooks"]})


def test_a_lost_path_refuses_no_pod_and_is_replaced(installation: Installation) -> None:
    """Argo CD's option Replace removes what the worker has written."""
    configuration, service = failing_open(installation, *OF_PODS)
    old = service.pop("path")
    installation.cluster.client.update(configuration)
    installation.until(lambda: "affinity" in stored(installation, pod(INLINE)), "a new path", 10)
    assert ask(installation, old, CREATION | {"object": pod(INLINE)})[0] == 403


def test_the_path_of_an_earlier_chart_is_served_and_left_alone(installation: Installation) -> None:
    """After a rollback, these workers run with that chart until they are replaced."""
    client = installation.cluster.client
    configuration, service = failing_open(installation, *OF_PODS)
    secret = service["path"]
    service["path"] = "/placement"
    name = configuration["webhooks"][-1]["name"]
    configuration["webhooks"][-1]["name"] = "placement.pods.worker.gpustack.ai"
    client.update(configuration)
    installation.clock.advance(61)
    installation.cluster.settle()
    assert "affinity" in stored(installation, pod(INLINE))
    configuration, service = failing_open(installation, *OF_PODS)
    assert service["path"] == "/placement"
    service["path"] = secret
    configuration["webhooks"][-1]["name"] = name
    client.update(configuration)
    assert "affinity" in stored(installation, pod(INLINE))


def test_the_chart_leaves_the_path_to_the_worker_where_a_webhook_fails_open() -> None:
    """A path in git would be reset, and a webhook that fails closed shows its URL to users."""
    objects = ours(VALUES["volumes completed"]).values()
    webhooks = [webhook for body in objects for webhook in body.get("webhooks", ())]
    kinds = {(one["failurePolicy"], "path" in one["clientConfig"]["service"]) for one in webhooks}
    assert kinds == {("Fail", True), ("Ignore", False)}
