"""A security Setting stays in force when its Secret or its key is deleted."""

from tests.signing import policy
from tests.unit.installed.installation import API, NAMESPACE, installed

POLICY = "model-artifact-signature-policy"
RELEASE = "gpustack-delivery"
SECRET = ("v1", "Secret", "gpustack-settings")


def test_a_signature_policy_survives_the_loss_of_its_secret_and_a_restart():
    """The unsigned model stays refused and the loss is reported; a blank policy admits it."""
    with installed(settings={POLICY: policy()}) as run:
        client = run.cluster.client

        def reason(name):
            status = client.get(API, "ModelArtifact", name, namespace="team-a").get("status") or {}
            return next((one["reason"] for one in status.get("conditions", ())), "")

        def reported():
            events = client.list("v1", "Event", namespace=NAMESPACE)
            return {one["reason"]: one["message"] for one in events}

        run.artifact("before", "team-a")
        run.until(lambda: reason("before") == "NotSigned", "the refusal")
        run.embedded.stop_worker()
        client.delete(*SECRET, namespace=NAMESPACE)
        run.embedded.start_worker()
        run.artifact("after", "team-a")
        run.until(lambda: reason("after") == "NotSigned", "the kept policy, at the kept mirror")
        assert reason("before") == "NotSigned"
        assert POLICY in reported()["SettingLost"]

        metadata = {"name": SECRET[2], "namespace": NAMESPACE}
        client.create(
            {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {POLICY: ""}}
        )
        run.resolved("after", "team-a")
        assert POLICY in reported()["SettingEnded"]


def test_the_backup_of_the_settings_is_rewritten_when_its_object_is_replaced():
    """The backup is stored on a webhook configuration, which `helm upgrade --force` replaces."""
    with installed(settings={POLICY: policy()}) as run:
        client = run.cluster.client
        holder = ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", RELEASE)
        client.delete(*SECRET, namespace=NAMESPACE)
        run.cluster.settle()
        before = client.get(*holder)["metadata"]["annotations"]
        assert POLICY in before["kept.settings.gpustack.ai/lost"]
        kept = dict.fromkeys(key for key in before if key.startswith("kept."))
        client.patch(*holder, {"metadata": {"annotations": kept}})
        run.cluster.settle()
        assert client.get(*holder)["metadata"]["annotations"] == before
