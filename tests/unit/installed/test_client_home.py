"""Warnings for a Pod that mounts a model over the Hugging Face client's home folder."""

from collections.abc import Iterator

import pytest

from gpustack_delivery.api_types.resources import DRIVER_NAME, Json
from gpustack_delivery.worker import operator
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock
from tests.unit.installed.installation import Installation, installed
from tests.unit.worker.admission.webhook_client import WebhookClient

LABEL = "worker.gpustack.ai/mounted-at-hf-home"
CLAIM: Json = {"persistentVolumeClaim": {"claimName": "model-artifact-hf.tiny"}}
INLINE: Json = {"csi": {"driver": DRIVER_NAME, "volumeAttributes": {"artifactName": "tiny"}}}


@pytest.fixture(scope="module")
def installation() -> Iterator[Installation]:
    """An installation without nodes, so that the tests write the Pods' status themselves."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operator, "LOOKUP_TIMEOUT_SECONDS", 60.0)
        with installed() as one:
            one.artifact("tiny", "team-a")
            yield one


def body(source: Json, metadata: Json) -> Json:
    mount = {"name": "model", "mountPath": "/root/.cache/huggingface"}
    container = {"name": "engine", "image": "x", "args": ["acme/tiny"], "volumeMounts": [mount]}
    spec = {"containers": [container], "volumes": [{"name": "model", **source}]}
    metadata = {"generateName": "pod-", "namespace": "team-a", **metadata}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def create(installation: Installation, source: Json, metadata: Json) -> Json:
    return installation.cluster.client.create(body(source, metadata))


def report(installation: Installation, pod: Json, state: Json) -> None:
    status = {"status": {"containerStatuses": [{"name": "engine", "state": state}]}}
    installation.cluster.client.patch(
        "v1", "Pod", pod["metadata"]["name"], status, namespace="team-a", subresource="status"
    )


def advice(installation: Installation, pod: Json) -> list[str]:
    return [
        event["message"]
        for event in installation.cluster.client.list("v1", "Event", namespace="team-a")
        if event["reason"] == "MountedAtClientHome"
        and event["involvedObject"]["uid"] == pod["metadata"]["uid"]
    ]


@pytest.mark.parametrize(
    ("source", "metadata"),
    [
        (CLAIM, {}),
        (INLINE, {"labels": {"app": "chat"}}),
        (CLAIM, {"labels": {"worker.gpustack.ai/prefer-warm-nodes": "false"}}),
    ],
)
def test_only_a_pod_that_fails_gets_the_warning_event(
    installation: Installation, source: Json, metadata: Json
) -> None:
    """Of two Pods that mount a model over HF_HOME, only the one that crashes gets an Event.

    The spec alone does not prove a mistake, because the image may set HF_HUB_CACHE.
    """
    works, fails = (create(installation, source, metadata) for _ in range(2))
    assert fails["metadata"]["labels"] == metadata.get("labels", {}) | {LABEL: "true"}
    report(installation, works, {"running": {}})
    report(installation, fails, {"terminated": {"exitCode": 1}})
    installation.until(lambda: advice(installation, fails), "the Pod has its Event")
    (message,) = advice(installation, fails)
    assert message.startswith("container engine: ")
    assert "HF_HUB_CACHE=/models and HF_HUB_OFFLINE=1" in message
    assert advice(installation, works) == []


def test_only_the_first_of_two_webhooks_warns() -> None:
    webhooks = WebhookClient(EmulatedKube(), SteppedClock())
    for labels, count in (({}, 1), ({LABEL: "true"}, 0)):
        pod = body(INLINE, {"labels": labels})
        response = webhooks.review("pods", path="/claims", group="", new=pod)
        assert response["allowed"]
        assert len(response.get("warnings", ())) == count


def test_a_pod_with_an_existing_claim_gets_no_label(installation: Installation) -> None:
    """A Pod that mounts a real PVC over HF_HOME does not get the `mounted-at-hf-home` label.

    A real claim is writable, even if its name could mean an artifact.
    """
    metadata = {"name": "model-artifact.real", "namespace": "team-a"}
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata}
    installation.cluster.client.create(claim | {"spec": spec})
    pod = create(installation, {"persistentVolumeClaim": {"claimName": metadata["name"]}}, {})
    assert LABEL not in pod["metadata"].get("labels", {})
