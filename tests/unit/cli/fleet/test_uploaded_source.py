"""An artifact with the source `uploaded` needs a grant, and gets its model only from nodes."""

import pytest
import yaml

from gpustack_delivery.decisions.admission import validate_artifact
from gpustack_delivery.decisions.entitlement import is_access_refusal
from gpustack_delivery.worker.informers import ConsumerPod
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.cli.fleet.harness import NODES, model
from tests.unit.installed.installation import API
from tests.unit.installed.test_digest_access import create
from tests.unit.installed.test_pod_webhooks import claim, pod

DIGEST = f"sha256:{0:064}"
slow = pytest.mark.slow


def upload(fleet, folder, seed, *flags):
    """Upload a model to node-a for team-a; return its files and its resolved artifact."""
    files = model(folder, seed, 1 << 10)
    words = ("upload", folder, "-n=team-a", "--node=node-a", f"--name=m{seed}", *flags)
    artifact = yaml.safe_load(fleet.run(*words).out)
    fleet.env.cluster.client.create(artifact)
    fleet.env.resolved(f"m{seed}", "team-a")
    return files, artifact


def until_condition(fleet, artifact, kind, status):
    """Wait until a condition has a status, and return its message."""
    metadata = artifact["metadata"]

    def messages():
        found = fleet.env.cluster.client.get(API, "ModelArtifact", **metadata)
        conditions = found.get("status", {}).get("conditions", ())
        return [c.get("message") for c in conditions if (c["type"], c["status"]) == (kind, status)]

    fleet.env.until(messages, f"{kind} is {status}", 5)
    return messages()[0]


def refusal(fleet, artifact):
    """Create a Pod with an artifact on node-a, and return why its mount fails."""
    name, namespace = artifact["metadata"]["name"], artifact["metadata"]["namespace"]
    volume = {"driver": "model.csi.gpustack.ai", "volumeAttributes": {"artifactName": name}}
    mounts = [{"name": "model", "mountPath": "/model"}]
    spec = {"nodeName": "node-a", "volumes": [{"name": "model", "csi": volume}]}
    spec["containers"] = [{"name": "main", "image": "x", "volumeMounts": mounts}]
    client = fleet.env.cluster.client
    client.create(
        {"apiVersion": "v1", "kind": "Pod", "metadata": artifact["metadata"], "spec": spec}
    )

    def messages():
        events = client.list("v1", "Event", namespace=namespace)
        own = (one for one in events if one["involvedObject"]["name"] == name)
        return [one["message"] for one in own if one["reason"] == "FailedMount"]

    fleet.env.until(messages, "the mount fails")
    client.delete("v1", "Pod", name, namespace=namespace)
    return messages()[0]


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"source": {"uploaded": {"name": "local/m"}}}, "spec.expectedDigest"),
        (
            {"source": {"uploaded": {"name": "../m"}}, "expectedDigest": DIGEST},
            "spec.source.uploaded.name",
        ),
        ({"source": {"uploaded": {}}, "expectedDigest": DIGEST}, "spec.source.uploaded.name"),
    ],
)
def test_it_needs_a_digest_and_a_name(spec, field):
    assert [one.field for one in validate_artifact(spec, image_volumes=True)] == [field]


@slow
def test_it_is_read_from_a_peer_kept_and_reported_once_it_is_gone(fleet, tmp_path, capsys):
    files, artifact = upload(fleet, tmp_path, 1)
    digest, client = artifact["spec"]["expectedDigest"], fleet.env.cluster.client
    assert fleet.env.mounted("reader", "m1", "team-a", "node-b") == files
    client.delete("v1", "Pod", "reader", namespace="team-a")
    for node in NODES:
        fleet.until_reported(digest, node)
    assert client.get(API, "NodeModelStore", "node-a")["spec"]["kept"] == [digest]
    assert "uploaded:local/m1" in fleet.run("models", "-n=team-a").out
    assert "--yes" in fleet.run("remove", "team-a/m1", status=2).err
    fleet.run("remove", "team-a/m1", "--yes")
    assert "gpustack-delivery upload" in until_condition(fleet, artifact, "Degraded", "True")
    assert "no node has the model" in run_doctor(fleet.env.cluster, capsys)["artifacts"]
    fleet.run("upload", tmp_path, "-n=team-a")
    until_condition(fleet, artifact, "Degraded", "False")
    assert fleet.env.hub.requests.entries() == []


@slow
def test_it_is_degraded_if_no_node_ever_had_the_model(fleet, tmp_path):
    _, artifact = upload(fleet, tmp_path, 2, "--dry-run")
    assert "no node" in until_condition(fleet, artifact, "Degraded", "True")


@slow
def test_only_a_grant_entitles_it(fleet, tmp_path):
    """Otherwise it would open cached models to a namespace whose policy limits its sources."""
    files, artifact = upload(fleet, tmp_path, 3)
    fleet.env.set_settings({"model-store-trust-expected-digest": "true"})
    fleet.env.hub.add_repository("acme/public", files)
    fleet.env.artifact("public", "team-b", "acme/public")
    assert fleet.env.resolved("public", "team-b") == artifact["spec"]["expectedDigest"]
    artifact["metadata"]["namespace"] = "team-b"
    fleet.env.cluster.client.create(artifact)
    assert "not granted" in until_condition(fleet, artifact, "Withheld", "True")
    assert is_access_refusal(refusal(fleet, artifact))


@slow
def test_a_claims_name_and_a_deployment_mount_it(fleet, tmp_path):
    files, artifact = upload(fleet, tmp_path, 5)
    client, digest = fleet.env.cluster.client, artifact["spec"]["expectedDigest"]
    seen = fleet.env.files(client.create(pod(claim("model-artifact-hf.m5"), nodeName="node-a")))
    assert seen[f"models--local--m5/snapshots/{digest[7:47]}/config.json"] == files["config.json"]
    template = {"spec": {"nodeName": "node-a", "containers": [{"name": "main", "image": "x"}]}}
    spec = {"model": {"artifactRef": {"name": "m5"}}}
    spec["roles"] = [{"name": "serve", "replicas": 1, "template": template}]
    create(fleet.env, "ModelDeployment", "d", "team-a", apiVersion=API, spec=spec)

    def owned():
        found = client.list("v1", "Pod", namespace="team-a")
        return [one for one in found if one["metadata"].get("ownerReferences")]

    fleet.env.until(owned, "the deployment has a Pod")
    assert fleet.env.files(owned()[0]) == files
    assert ConsumerPod.from_wire(owned()[0]).models == {"model": digest}


@slow
def test_its_patterns_hold(fleet, tmp_path):
    _, artifact = upload(fleet, tmp_path, 4)
    artifact["metadata"]["name"] = "safe"
    artifact["spec"]["allowPatterns"] = ["*.json"]
    fleet.env.cluster.client.create(artifact)
    fleet.env.resolved("safe", "team-a")
    assert "patterns leave out" in refusal(fleet, artifact)
