"""A wrong Setting can be undone, and Events report the loss and the return of a Setting."""

import json
import shlex

import pytest

from gpustack_delivery.cli import doctor
from tests.signing import Key, policy
from tests.unit.cli.doctor.test_cluster import arguments
from tests.unit.fakes import refusing_address
from tests.unit.installed.installation import API, FILES, NAMESPACE, installed
from tests.unit.installed.test_lost_settings import POLICY, RELEASE, SECRET

ENDPOINT = "model-artifact-huggingface-endpoint"
BANDWIDTH = "model-store-download-bandwidth"
HOLDER = ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", RELEASE)


def store(run, values):
    run.set_settings(values)
    run.cluster.settle()


def remove(run, name):
    run.cluster.client.patch(*SECRET, {"data": {name: None}}, namespace=NAMESPACE)
    run.cluster.settle()


def events(run, reason):
    found = run.cluster.client.list("v1", "Event", namespace=NAMESPACE)
    return " ".join(one["message"] for one in found if one["reason"] == reason)


def status(run):
    return run.cluster.client.get(API, "ModelArtifact", "m", namespace="team-a").get("status", {})


def holds(run, kind):
    return any(
        (c["type"], c["status"]) == (kind, "True") for c in status(run).get("conditions", ())
    )


def findings(run, capsys):
    flags = (f"--kubeconfig={run.cluster.kubeconfig()}", "--output=json")
    doctor.run(arguments(*flags), run.clock)
    return [one for one in json.loads(capsys.readouterr().out) if one["check"] == "Settings"]


def test_reverting_an_invalid_policy_restores_service(capsys):
    with installed() as run:
        run.artifact("m", "team-a")
        run.resolved("m", "team-a")
        store(run, {POLICY: "namespace: [production]\nsigners: []"})
        run.until(lambda: not holds(run, "Resolved"), "the refusal")
        remove(run, POLICY)
        run.until(lambda: holds(run, "Resolved"), "the resolution")
        assert POLICY in events(run, "SettingEnded")
        assert [one["remedy"] for one in findings(run, capsys)] == [""]


@pytest.mark.parametrize("public_api", [True, False])
def test_doctor_offers_to_reset_a_mistyped_endpoint(capsys, public_api):
    with installed({"publicApi": {"enabled": public_api}}) as run, refusing_address() as typo:
        bad = {BANDWIDTH: "100", "model-artifact-ca-bundle": "nosuch"}
        store(run, {ENDPOINT: f"http://{typo}"})
        run.artifact("m", "team-a")
        run.until(lambda: "SourceUnavailable" in str(status(run)), "the outage")
        store(run, bad | {"model-store-low-watermark": "90", "model-store-peer-sync": "false"})
        run.cluster.client.delete(*SECRET, namespace=NAMESPACE)
        run.cluster.settle()
        commands = [command for one in findings(run, capsys) for command in one["commands"]]
    patches = [json.loads(shlex.split(one)[-1]) for one in commands if " patch " in one]
    stored = {name: text for one in patches for name, text in one.get("stringData", {}).items()}
    defaults = {ENDPOINT: "https://huggingface.co", BANDWIDTH: "0", "model-artifact-ca-bundle": ""}
    resets = patches.count({"spec": {"value": None}})
    if public_api:
        assert stored == {"model-store-peer-sync": "false"}
        assert resets == 3
    else:
        assert stored == {"model-store-peer-sync": "false"} | defaults
        assert resets == 0


def test_doctor_does_not_store_an_address_whose_key_was_removed(capsys):
    """If the hub endpoint is deleted from the Settings, `doctor` gives no command to restore it.

    Doctor cannot tell whether the address was a typo, so it describes both remedies.
    """
    with installed() as run:
        remove(run, ENDPOINT)
        (finding,) = findings(run, capsys)
        assert finding["commands"] == []
        assert '{"value":null}' in finding["remedy"]
        assert run.hub.url not in finding["remedy"]
        assert "`kubectl --kubeconfig=" in finding["remedy"]  # not the reader's current cluster


def test_doctor_resets_both_watermarks_at_once(capsys):
    """If both watermark Settings are lost, `doctor` suggests one command that resets both.

    Resetting only the high watermark would put it below the low one.
    """
    high = "model-store-high-watermark"
    low = "model-store-low-watermark"
    with installed(settings={high: "95", low: "90"}) as run:
        client = run.cluster.client
        metadata = {"name": "seeds", "namespace": NAMESPACE}
        client.create(
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"high": "85"}}
        )
        worker = ("apps/v1", "Deployment", f"{RELEASE}-worker")
        spec = client.get(*worker, namespace=NAMESPACE)["spec"]
        source = {"configMapKeyRef": {"name": "seeds", "key": "high"}}
        seed = {"name": "GPUSTACK_MODEL_STORE_HIGH_WATERMARK", "valueFrom": source}
        spec["template"]["spec"]["containers"][0]["env"].append(seed)
        client.patch(*worker, {"spec": spec}, namespace=NAMESPACE)
        data = client.get(*SECRET, namespace=NAMESPACE)["data"]
        del data[high], data[low]
        client.delete(*SECRET, namespace=NAMESPACE)
        metadata["name"] = SECRET[2]
        client.create({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
        run.cluster.settle()
        (finding,) = findings(run, capsys)
    end = shlex.split(finding["remedy"].split("`")[1])
    assert json.loads(end[-1]) == {"stringData": {high: "85", low: "70"}}


@pytest.mark.parametrize("undone_by", ["removing the key", "deleting the Secret"])
def test_doctor_does_not_store_a_mistyped_policy(capsys, undone_by):
    """If the signature policy is deleted, `doctor` gives advice but no command that changes it.

    The policy may have had a typo, or may protect other namespaces.
    """
    with installed(settings={POLICY: policy(Key("a").signer, namespaces=["prodution"])}) as run:
        if undone_by == "removing the key":
            remove(run, POLICY)
        else:
            run.cluster.client.delete(*SECRET, namespace=NAMESPACE)
            run.cluster.settle()
        found = findings(run, capsys)
    assert POLICY not in str([one["commands"] for one in found])
    assert any(POLICY in one["remedy"] for one in found)


def test_resetting_or_restoring_a_lost_setting_is_reported():
    with installed(settings={BANDWIDTH: "100Mi"}) as run:
        client = run.cluster.client
        data = client.get(*SECRET, namespace=NAMESPACE)["data"]
        client.delete(*SECRET, namespace=NAMESPACE)
        run.cluster.settle()
        metadata = {"name": SECRET[2], "namespace": NAMESPACE}
        client.create({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
        run.cluster.settle()
        assert BANDWIDTH in events(run, "SettingRestored")
        remove(run, BANDWIDTH)
        assert BANDWIDTH in events(run, "SettingEnded")


def test_a_value_too_large_for_the_backup_is_reported_and_the_others_are_kept(capsys):
    large = policy(Key("a").signer) + ("\n# " + "x" * 997) * 300
    with installed(settings={POLICY: large}) as run:
        run.until(lambda: POLICY in events(run, "SettingNotKept"), "the Event")
        annotations = run.cluster.client.get(*HOLDER)["metadata"]["annotations"]
        assert annotations[f"kept.settings.gpustack.ai/{ENDPOINT}"] == run.hub.url
        assert any(f"copy lacks {POLICY}" in one["message"] for one in findings(run, capsys))


def test_a_backup_that_vanishes_between_two_leaders_is_reported():
    with installed() as run:
        client = run.cluster.client
        run.embedded.start_plugin(run.cluster.add_node("node-a"))
        run.until(lambda: client.list(API, "NodeModelStore"), "the node's store")
        run.embedded.stop_worker()
        run.embedded.start_worker()
        run.clock.advance(30)
        assert not events(run, "SettingNotKept")
        run.embedded.stop_worker()
        kept = [key for key in client.get(*HOLDER)["metadata"]["annotations"] if "kept." in key]
        client.patch(*HOLDER, {"metadata": {"annotations": dict.fromkeys(kept)}})
        run.embedded.start_worker()
        run.until(lambda: "is missing" in events(run, "SettingNotKept"), "the Event")


def test_a_policy_that_names_a_missing_namespace_gets_a_warning(capsys):
    signer = Key("a").signer | {"namespaces": ["stagin"]}
    text = json.dumps({"namespaces": ["team-a", "prodution"], "signers": [signer]})
    with installed(settings={POLICY: text}) as run:
        missing = "do not exist: prodution, stagin;"
        run.until(lambda: missing in events(run, "InvalidSetting"), "the Event")
        (finding,) = findings(run, capsys)
        assert finding["warning"] is True
        assert missing in finding["message"]
        for name in ("prodution", "stagin"):
            body = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}
            run.cluster.client.create(body)
        assert [one["remedy"] for one in findings(run, capsys)] == [""]


def test_a_new_leader_looks_for_the_signatures_of_new_signers():
    """A signer added to the policy while no worker runs later appears in the artifact's status."""
    old = Key("old")
    new = Key("new")
    with installed(settings={POLICY: policy(old.signer)}) as run:
        repository = run.hub.add_repository("acme/m", FILES | {"model.sig": old.sign(FILES)})
        run.artifact("m", "team-a", "acme/m")
        run.resolved("m", "team-a")
        run.embedded.stop_worker()
        repository.commit(FILES | {"model.sig": new.sign(FILES)})
        run.set_settings({POLICY: policy(old.signer, new.signer)})
        run.embedded.start_worker()
        run.clock.advance(120)
        assert [one.split()[0] for one in status(run)["signers"]] == ["old", "new"]
