"""The worker keeps a copy of an imported model that no source has, while something names it."""

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.decisions.only_copies import Holder, has_source, keepers
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import read_marker
from spec_tests.targets.loopback import free_port
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.installed.installation import API, FILES, installed
from tests.unit.installed.test_digest_access import MODEL_SCOPE, create


@pytest.fixture
def env(request):
    settings = {"model-artifact-modelscope-endpoint": f"http://127.0.0.1:{free_port()}"}
    settings |= getattr(request, "param", {})
    with installed({"modelManager": {"port": free_port()}}, settings=settings) as made:
        for name in ("node-a", "node-b"):
            made.embedded.start_plugin(made.cluster.add_node(name))
        yield made


@pytest.fixture
def digest(env, tmp_path, monkeypatch):
    """Import acme/tiny on node-b."""
    monkeypatch.setenv("HF_ENDPOINT", env.hub.url)
    assert main(["pull", "acme/tiny", str(tmp_path), "--medium"]) == 0
    cache = env.cluster.nodes[1].cache_root
    assert main(["import", str(tmp_path), "--cache-root", str(cache)]) == 0
    (tree,) = (cache / "published").iterdir()
    return f"sha256:{tree.name}"


def until_kept_on(env, *nodes):
    def keeping():
        stores = env.cluster.client.list(API, "NodeModelStore")
        return tuple(one["metadata"]["name"] for one in stores if one["spec"].get("kept"))

    env.until(lambda: keeping() == nodes, f"it is kept on {nodes}", 5)


def test_an_import_is_kept_while_it_is_named_and_has_no_source(env, digest, capsys):
    client = env.cluster.client
    grant = client.create(GrantSpec("team-a", digest).to_object())
    until_kept_on(env, "node-b")
    capsys.readouterr()
    assert main(["models", "-A", "--by=node", f"--kubeconfig={env.cluster.kubeconfig()}"]) == 0
    table, note = capsys.readouterr()
    assert " kept " in table
    assert note == "10.0 KiB on node-b are kept from collection, because no source has them.\n"
    assert not run_doctor(env.cluster, capsys)["nodes"]
    client.delete(API, "ModelGrant", grant["metadata"]["name"])
    until_kept_on(env)
    spec = {"source": MODEL_SCOPE, "expectedDigest": digest}
    create(env, "ModelArtifact", "named", "team-a", spec=spec)
    until_kept_on(env, "node-b")
    env.artifact("from-the-hub", "team-b")
    env.resolved("from-the-hub", "team-b")
    client.delete(API, "ModelArtifact", "named", namespace="team-a")
    until_kept_on(env)


def test_an_import_keeps_a_copy_that_the_node_had_downloaded(env, tmp_path):
    env.artifact("from-the-hub", "team-a")
    digest = env.resolved("from-the-hub", "team-a")
    assert env.mounted("reader", "from-the-hub", "team-a", node="node-b") == FILES
    cache = env.cluster.nodes[1].cache_root
    assert main(["export", "--cache-root", str(cache), str(tmp_path)]) == 0
    assert main(["import", "--cache-root", str(cache), str(tmp_path)]) == 0
    spec = {"source": MODEL_SCOPE, "expectedDigest": digest}
    create(env, "ModelArtifact", "named", "team-b", spec=spec)
    env.resolved("named", "team-b")
    until_kept_on(env, "node-b")
    stored = read_marker(cache / "published" / hex_of(digest), digest)
    assert stored.imported_at >= int(stored.published_at)
    assert stored.source is ByteSource.HUB


def test_only_a_check_since_the_import_shows_that_a_source_has_the_model():
    resolved = {"revision": "c", "lastValidatedTime": "1970-01-01T00:01:40Z"}
    conditions = [{"type": "Resolved", "status": "True"}]
    confirmed = ModelArtifact.from_wire(
        {"status": {"resolved": resolved, "conditions": conditions}}
    )
    expected = {"resolved": {"digestSource": "Expected"}, "conditions": conditions}
    assert has_source([confirmed], imported_at=100)
    assert not has_source([confirmed], imported_at=101)
    assert not has_source([confirmed, ModelArtifact.from_wire({"status": expected})], 100)


def test_a_peers_copy_takes_over_when_the_importing_node_is_gone(env, digest):
    env.cluster.client.create(GrantSpec("team-a", digest).to_object())
    spec = {"source": MODEL_SCOPE, "expectedDigest": digest}
    create(env, "ModelArtifact", "named", "team-a", spec=spec)
    env.resolved("named", "team-a")
    assert env.mounted("reader", "named", "team-a", node="node-a") == FILES
    until_kept_on(env, "node-b")
    env.embedded._plugins[1].stop()
    env.cluster.client.delete("v1", "Node", "node-b")
    until_kept_on(env, "node-a")


@pytest.mark.parametrize("env", [{"model-store-trust-expected-digest": "true"}], indirect=True)
def test_without_a_grant_a_peer_takes_over_from_a_node_that_vanishes(env, digest):
    """Nothing but that node's own object says that the model was imported."""
    spec = {"source": MODEL_SCOPE, "expectedDigest": digest}
    create(env, "ModelArtifact", "named", "team-a", spec=spec)
    env.resolved("named", "team-a")
    assert env.mounted("reader", "named", "team-a", node="node-a") == FILES
    until_kept_on(env, "node-b")
    env.embedded._plugins[1].stop()
    env.cluster.client.delete(API, "NodeModelStore", "node-b")
    env.cluster.client.delete("v1", "Node", "node-b")
    until_kept_on(env, "node-a")


@pytest.mark.parametrize(
    ("holders", "current", "expected"),
    [
        ({"a": (False, True), "b": (True, True), "c": (True, False)}, "", "bc"),
        ({"a": (False, True), "b": (False, True), "c": (True, False)}, "c", "ac"),
        ({"a": (False, True), "b": (False, True)}, "b", "b"),
        ({"a": (False, False)}, "", "a"),
        ({}, "b", "b"),
    ],
)
def test_importers_keep_a_model_and_one_peer_stands_in(holders, current, expected):
    assert keepers({n: Holder(*one) for n, one in holders.items()}, set(current)) == set(expected)
