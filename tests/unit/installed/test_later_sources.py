"""A kind of source that a later release adds survives a rollback to this one."""

import pytest

from tests.unit.installed.installation import API, installed

HUB = {"repository": "acme/tiny"}
LATER = {"next": {"url": "somewhere"}}


def artifact(source):
    metadata = {"name": "m", "namespace": "team-a"}
    return {
        "apiVersion": API,
        "kind": "ModelArtifact",
        "metadata": metadata,
        "spec": {"source": source},
    }


def test_an_artifact_keeps_a_source_that_this_release_does_not_know():
    def store(cluster):
        """Do without the webhook, as the later release's would have admitted the artifact."""
        kind = "admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration"
        webhooks = cluster.client.get(*kind, "gpustack-delivery")
        emptied = cluster.client.update(webhooks | {"webhooks": []})
        cluster.client.create(artifact(LATER))
        cluster.client.update(emptied | {"webhooks": webhooks["webhooks"]})

    with installed() as installation:
        client = installation.cluster.client
        store(installation.cluster)

        def touched():
            change = {"metadata": {"labels": {"touched": "yes"}}}
            return client.patch(API, "ModelArtifact", "m", change, namespace="team-a")

        installation.until(lambda: "UnsupportedSource" in str(touched().get("status")), "a reason")
        assert touched()["spec"]["source"] == LATER


@pytest.mark.parametrize("source", [{"hugginFace": HUB}, {"huggingFace": HUB, "hugginFace": HUB}])
def test_a_new_artifact_with_a_misspelled_source_is_refused(source):
    with installed() as installation:
        assert "'hugginFace' is no kind of source" in str(installation.refused(artifact(source)))
