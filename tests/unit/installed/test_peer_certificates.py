"""Peers verify each other across restarts, and `doctor` names those that nobody can verify."""

from collections.abc import Iterator

import pytest

from gpustack_delivery.api_types.resources import Json
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.fakes import refusing_address
from tests.unit.installed.installation import API, FILES, Installation, installed

pytestmark = pytest.mark.slow
CRD = ("apiextensions.k8s.io/v1", "CustomResourceDefinition", "nodemodelstores.worker.gpustack.ai")


@pytest.fixture
def env() -> Iterator[Installation]:
    """An installation with peer sync and a resolved artifact, but no node yet."""
    with refusing_address() as reserved:
        port = int(reserved.rpartition(":")[2])
        with installed({"modelManager": {"port": port}}) as env:
            env.artifact("tiny", "team-a")
            env.resolved("tiny", "team-a")
            yield env


def status(env: Installation, node: str) -> Json:
    env.cluster.settle()
    found: Json = env.cluster.client.get(API, "NodeModelStore", node)["status"]
    return found


def source_on_a_new_node(env: Installation, name: str) -> str:
    env.embedded.start_plugin(env.cluster.add_node(name))
    assert env.mounted(f"on-{name}", "tiny", "team-a", name) == FILES
    return str(status(env, name)["models"][0]["source"])


@pytest.mark.parametrize("keeps_key", [True, False])
def test_a_restarted_plugin_is_used_again(env: Installation, *, keeps_key: bool) -> None:
    """With its key it needs no write of its status, which would need a worker."""
    holder = env.cluster.add_node("node-a")
    plugin = env.embedded.start_plugin(holder)
    env.mounted("first", "tiny", "team-a")
    before = status(env, "node-a")["peerFingerprint"]
    plugin.stop()
    if not keeps_key:
        plugin._plugin._options.csi_socket.with_name("peer-key.json").unlink()
    env.embedded.start_plugin(holder)
    assert source_on_a_new_node(env, "node-b") == "Peer"
    assert (status(env, "node-a")["peerFingerprint"] == before) is keeps_key


def test_the_hub_is_used_while_the_crd_drops_the_fingerprint(
    env: Installation, capsys: pytest.CaptureFixture[str]
) -> None:
    client = env.cluster.client
    current = client.get(*CRD)["spec"]
    older = client.get(*CRD)
    for version in older["spec"]["versions"]:
        fields = version["schema"]["openAPIV3Schema"]["properties"]["status"]["properties"]
        del fields["peerFingerprint"]
    client.update(older)
    assert source_on_a_new_node(env, "node-a") == "Hub"
    assert source_on_a_new_node(env, "node-b") == "Hub"
    assert "has no peerFingerprint" in run_doctor(env.cluster, capsys)["nodes"]

    client.update(client.get(*CRD) | {"spec": current})
    env.clock.advance(600)
    assert source_on_a_new_node(env, "node-c") == "Peer"
    assert "peerFingerprint" not in run_doctor(env.cluster, capsys)["nodes"]
