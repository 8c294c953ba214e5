"""The webhook that completes a Pod's volume, in a full installation."""

import http.client
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

from emulator.contracts import Json
from gpustack_delivery.worker import operator
from spec_tests.observe import fetch
from tests.unit.installed.installation import (
    FILES,
    NAMESPACE,
    Installation,
    installed,
    unverified_tls_context,
)

ON = {"volumeWebhook": {"enabled": True}}


@pytest.fixture(scope="module")
def installation() -> Iterator[Installation]:
    """An installation with the webhook, a node with its plugin, and one resolved artifact."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        # Lookups must not time out on a busy machine.
        patch.setattr(operator, "LOOKUP_TIMEOUT_SECONDS", 60.0)
        installation = stack.enter_context(installed(ON))
        installation.embedded.start_plugin(installation.cluster.add_node("node-a"))
        installation.artifact("tiny", "team-a")
        installation.resolved("tiny", "team-a")
        yield installation


def pod(name: str, *artifacts: str, namespace: str = "team-a", **attributes: str) -> Json:
    """Return a Pod with a CSI volume for each artifact, by default without UID and digest."""
    volumes: list[dict[str, Any]] = [
        {
            "name": f"model-{number}",
            "csi": {
                "driver": "model.csi.gpustack.ai",
                "readOnly": True,
                "volumeAttributes": {"artifact": artifact, **attributes},
            },
        }
        for number, artifact in enumerate(artifacts)
    ]
    mounts = [{"name": volume["name"], "mountPath": f"/{volume['name']}"} for volume in volumes]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "nodeName": "node-a",
            "containers": [{"name": "main", "image": "x", "volumeMounts": mounts}],
            "volumes": volumes,
        },
    }


def test_a_pod_that_names_only_its_artifact_is_mounted(installation: Installation) -> None:
    """The stored Pod has `artifactName`, and sees its files."""
    stored = installation.cluster.client.create(pod("mounted", "tiny"))
    assert stored["spec"]["volumes"][0]["csi"]["volumeAttributes"] == {"artifactName": "tiny"}
    assert installation.files(stored) == FILES


def test_a_pod_with_complete_volumes_is_not_sent_to_the_webhook(installation: Installation) -> None:
    before = reviews(installation)
    client = installation.cluster.client
    complete = pod("complete", "tiny", artifactUID="another", manifestDigest="another")
    stored = client.create(complete)
    assert stored["spec"]["volumes"][0]["csi"] == complete["spec"]["volumes"][0]["csi"]
    assert reviews(installation) == before


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (pod("p", "missing"), "there is no ModelArtifact missing in the Pod's namespace team-a"),
        (
            pod("p", "tiny", namespace="team-b"),
            "no ModelArtifact tiny in the Pod's namespace team-b",
        ),
        (pod("p", "team-a/tiny"), "must be an object's name"),
        (pod("p", "tiny", artifactUID="u"), "has another artifactUID"),
    ],
)
def test_an_invalid_volume_is_denied_in_one_line(
    installation: Installation, body: Json, message: str
) -> None:
    """A Pod is denied if its artifact is missing, elsewhere or misnamed, or has another UID."""
    refusal = installation.refused(body)
    assert refusal.code == 422
    assert 'admission webhook "volumes.mutate.worker.gpustack.ai" denied the request' in str(
        refusal.message
    )
    assert message in refusal.message
    assert "\n" not in refusal.message


def test_an_artifact_that_is_not_resolved_yet_is_refused(installation: Installation) -> None:
    """A Pod with an unresolved and a missing artifact is denied, and the message names both."""
    installation.artifact("later", "team-a", "acme/absent")
    refusal = installation.refused(pod("p", "later", "missing"))
    assert "the ModelArtifact later is not resolved yet" in refusal.message
    assert "there is no ModelArtifact missing" in refusal.message


def test_the_operators_own_namespace_is_left_alone(installation: Installation) -> None:
    stored = installation.cluster.client.create(pod("own", "tiny", namespace=NAMESPACE))
    attributes = stored["spec"]["volumes"][0]["csi"]["volumeAttributes"]
    assert attributes == {"artifact": "tiny"}


def test_many_reviews_at_once_are_all_answered(installation: Installation) -> None:
    """Each of 256 AdmissionReviews, sent 64 at a time, gets its own response."""
    host, port = installation.cluster.webhooks.routes[NAMESPACE, "gpustack-delivery-worker"]
    tls = unverified_tls_context()
    wrong = {"spec": {"source": {"huggingFace": {"repository": "a b"}}}}
    kinds = [
        ("/mutate", "", "pods", pod("p", "tiny"), True),
        ("/mutate", "", "pods", pod("p", "missing"), False),
        ("/validate", "worker.gpustack.ai", "modelartifacts", wrong, False),
        ("/validate", "worker.gpustack.ai", "modelstorebindings", {"spec": {}}, False),
    ]

    def send_review(number: int) -> tuple[str, bool, bool]:
        path, group, resource, body, wanted = kinds[number % len(kinds)]
        request = {
            "uid": str(number),
            "resource": {"group": group, "version": "v1", "resource": resource},
            "operation": "CREATE",
            "namespace": "team-a",
            "object": body,
        }
        review = {
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "request": request,
        }
        connection = http.client.HTTPSConnection(host, port, timeout=60, context=tls)
        try:
            connection.request("POST", path, json.dumps(review))
            response = json.loads(connection.getresponse().read())["response"]
        finally:
            connection.close()
        if not response["allowed"]:
            assert response["status"]["code"] == 422, response
            assert "\n" not in response["status"]["message"]
        return response["uid"], response["allowed"], wanted

    with ThreadPoolExecutor(64) as threads:
        responses = list(threads.map(send_review, range(256)))
    assert [uid for uid, _, _ in responses] == [str(number) for number in range(256)]
    assert [allowed for _, allowed, _ in responses] == [wanted for _, _, wanted in responses]


def test_the_webhook_is_off_by_default() -> None:
    """The chart does not register it, and the worker leaves a Pod unchanged if called anyway."""
    with installed() as installation:
        client = installation.cluster.client
        api = "admissionregistration.k8s.io/v1"
        found = client.get(api, "MutatingWebhookConfiguration", "gpustack-delivery")
        assert [one["name"] for one in found["webhooks"]] == [
            "modelartifacts.mutate.worker.gpustack.ai"
        ]
        ours = found["webhooks"][0]
        rule = {
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "operations": ["CREATE"],
            "resources": ["pods"],
        }
        stray = {"name": "stray.example.io", "rules": [rule]}
        client.update({**found, "webhooks": [ours, {**ours, **stray}]})
        stored = client.create(pod("plain", "missing"))
        attributes = stored["spec"]["volumes"][0]["csi"]["volumeAttributes"]
        assert attributes == {"artifact": "missing"}


def reviews(installation: Installation) -> list[str]:
    """Return the lines of the worker's metrics that count AdmissionReviews of Pods."""
    _, port = installation.cluster.webhooks.routes[NAMESPACE, "gpustack-delivery-worker"]
    code, text = fetch(f"https://127.0.0.1:{port}/metrics")
    assert code == 200
    return [line for line in text.decode().splitlines() if 'resource="pods"' in line]
