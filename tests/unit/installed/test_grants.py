"""A ModelGrant opens a model to one namespace, and an upgrade grants what imports had opened."""

import json

import pytest

from emulator.errors import ApiError
from emulator.faults import Hangup
from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.kube.contact import CUT_OFF_SECONDS
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.cli.team import add_pod
from tests.unit.installed.installation import API, FILES, NAMESPACE
from tests.unit.installed.test_digest_access import (
    MODEL_SCOPE,
    create,
    expect,
    installation,  # noqa: F401 - a fixture
    refused_pod,
)

ADMISSION = "admissionregistration.k8s.io/v1"


@pytest.fixture
def env(installation):  # noqa: F811 - the fixture that is imported
    """An installation in which team-b expects the digest of team-a's private model on node-a."""
    expect(installation, "team-b", MODEL_SCOPE)
    until_withheld(installation, "True/NotEntitled")
    return installation


def named(env):
    return env.cluster.client.get(API, "ModelArtifact", "named", namespace="team-b")


def until_withheld(env, wanted):
    def found():
        conditions = named(env)["status"]["conditions"]
        return [f"{c['status']}/{c['reason']}" for c in conditions if c["type"] == "Withheld"]

    env.until(lambda: found() == [wanted], f"Withheld is {wanted}", 0.1)


def grant(env, namespace="team-b"):
    body = GrantSpec(namespace, named(env)["spec"]["expectedDigest"]).to_object()
    return env.cluster.client.create(body)["metadata"]["name"]


def granted(env):
    return [one["spec"]["namespace"] for one in env.cluster.client.list(API, "ModelGrant")]


def preferred_nodes(env, name):
    volume = {"driver": "model.csi.gpustack.ai", "volumeAttributes": {"artifactName": "named"}}
    mount = {"name": "model", "mountPath": "/model"}
    spec = {
        "containers": [{"name": "main", "image": "x", "volumeMounts": [mount]}],
        "volumes": [{"name": "model", "csi": volume}],
        "schedulerName": "none",
    }
    affinity = json.dumps(create(env, "Pod", name, "team-b", spec=spec)["spec"].get("affinity"))
    return [node.name for node in env.cluster.nodes if node.name in affinity]


def test_a_grant_gives_the_model_until_it_is_withdrawn(env, capsys):
    waiting = refused_pod(env, "node-b")
    assert "ask an administrator for a ModelGrant" in run_doctor(env.cluster, capsys)["artifacts"]
    name = grant(env)
    assert env.files(waiting) == FILES
    until_withheld(env, "False/Granted")
    env.cluster.client.delete(API, "ModelGrant", name)
    until_withheld(env, "True/NotEntitled")
    refused_pod(env, "node-a")
    assert env.files(waiting) == FILES


def test_only_an_entitled_namespace_learns_where_the_model_is(env):
    env.until(lambda: named(env)["status"]["nodes"]["ready"], "the node reports the model")
    assert preferred_nodes(env, "before") == []
    grant(env)
    until_withheld(env, "False/Granted")
    assert preferred_nodes(env, "after") == ["node-a"]


def make_namespace(env, name):
    body = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}
    env.cluster.client.create(body)
    env.cluster.settle()


def test_a_grant_ends_with_its_namespace_even_if_it_came_first(env):
    grant(env, "team-c")
    env.cluster.settle()
    make_namespace(env, "team-c")
    assert granted(env) == ["team-c"]
    env.cluster.client.delete("v1", "Namespace", "team-c")
    env.until(lambda: not granted(env), "the grant is deleted")


def test_a_grant_cannot_be_turned_to_another_namespace(env):
    with pytest.raises(ApiError, match="immutable"):
        env.cluster.client.patch(API, "ModelGrant", grant(env), {"spec": {"namespace": "team-a"}})


def test_a_plugin_that_is_cut_off_mounts_only_public_models(env):
    grant(env)
    env.hub.add_repository("acme/public", {"config.json": b"{}"})
    env.artifact("public", "team-a", "acme/public")
    env.resolved("public", "team-a")
    assert env.mounted("warm", "public", "team-a")
    plugin = f"system:serviceaccount:{NAMESPACE}:gpustack-delivery-model-manager"
    env.cluster.faults.add(Hangup(done=False), user=plugin)
    began = env.clock.now()
    env.until(lambda: env.clock.now() > began + 2 * CUT_OFF_SECONDS, "the plugin knows", 10)
    pods = [
        add_pod(env, "confirmed", {"artifactName": "own"}),
        add_pod(env, "granted", {"artifactName": "named"}, namespace="team-b"),
    ]
    assert env.mounted("later", "public", "team-a")

    def told():
        events = env.cluster.client.list("v1", "Event")
        return {one["involvedObject"]["uid"] for one in events if "only public" in one["message"]}

    env.until(lambda: told() == {pod["metadata"]["uid"] for pod in pods}, "both are refused", 10)


def as_before_the_upgrade(env, marker_fields, *, disk_is_away=False):
    """Leave the marker, the node's status and team-b's artifact as 0.6.0 would have."""
    client = env.cluster.client
    node = env.cluster.nodes[0]
    env.embedded._plugins[0].stop()
    (path,) = node.cache_root.glob("published/*/marker")
    marker = json.loads(path.read_text())
    del marker["source"]
    path.write_text(json.dumps(marker | marker_fields))
    client.delete(ADMISSION, "ValidatingWebhookConfiguration", "gpustack-delivery")
    store = client.get(API, "NodeModelStore", node.name)
    if disk_is_away:
        del store["status"]["models"]
    else:
        del store["status"]["formerlyOpen"]
        if "source" not in marker_fields:
            del store["status"]["models"][0]["source"]
    client.update_status(store)
    env.cluster.settle()
    artifact = named(env)
    conditions = artifact["status"]["conditions"]
    conditions[:] = [one for one in conditions if one["type"] != "Withheld"]
    client.update_status(artifact)
    until_withheld(env, "True/NotEntitled" if "source" in marker_fields else "Unknown/Upgrading")
    env.embedded.start_plugin(node)


def test_an_upgrade_grants_an_import_once_to_the_namespaces_that_used_it(env):
    as_before_the_upgrade(env, {"attempt": 0, "audience": {"scope": "Everyone"}})
    until_withheld(env, "False/Granted")
    assert env.mounted("upgraded", "named", "team-b", node="node-b") == FILES
    make_namespace(env, "c")
    expect(env, "c", MODEL_SCOPE)
    env.cluster.settle()
    assert granted(env) == ["team-b"]
    (made,) = env.cluster.client.list(API, "ModelGrant")
    env.cluster.client.delete(API, "ModelGrant", made["metadata"]["name"])
    until_withheld(env, "True/NotEntitled")
    env.embedded.stop_worker()
    env.embedded.start_worker()
    env.cluster.settle()
    refused_pod(env, "node-a")
    assert granted(env) == []


def test_an_upgrade_waits_for_a_disk_that_is_away(env):
    as_before_the_upgrade(env, {"attempt": 0, "audience": {"scope": "Everyone"}}, disk_is_away=True)
    until_withheld(env, "False/Granted")


def test_an_upgrade_grants_no_download(env):
    audience = {"scope": "Namespaces", "namespaces": ["team-a", "team-b"]}
    as_before_the_upgrade(env, {"source": "Hub", "audience": audience})
    refused_pod(env, "node-a")
    assert granted(env) == []


def test_models_shows_who_is_granted_a_model(env, capsys):
    def models(*flags):
        assert main(["models", f"--kubeconfig={env.cluster.kubeconfig()}", *flags]) == 0
        return capsys.readouterr().out

    assert "NotEntitled" in models("-n", "team-b")
    name = grant(env)
    heading, own, _ = models("-A").splitlines()
    assert own[heading.index("GRANTED-TO") :].split()[0] == "team-b"
    (listed,) = json.loads(models("-n", "team-b", "-o", "json"))
    assert listed["grants"] == [{"name": name, "namespace": "team-b"}]
    assert "GRANTED-TO" not in models("-n", "team-a")
