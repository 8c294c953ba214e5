"""Tests peer discovery and the load that it puts on the API server."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, PODS
from gpustack_delivery.decisions.chain.slow_sources import FAILED_COOLDOWN_SECONDS
from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.errors import AttemptError, FailureReason, UnreachableError
from gpustack_delivery.peers.client import PeerClient
from gpustack_delivery.peers.directory import SMALL_FLEET, Directory
from gpustack_delivery.peers.messages import Roster
from gpustack_delivery.peers.options import PeerOptions
from spec_tests.targets.loopback import free_port
from tests.unit.peers.harness import (
    MANIFEST,
    NAMESPACE,
    NOBODYS,
    Cluster,
    fake_peer,
    put_plugin,
    put_status,
)
from tests.unit.silent import SilentServer

DIGEST = MANIFEST.digest
READY = {"digest": DIGEST, "state": "Ready"}


def directory_of(cluster: Cluster, node: str = "own") -> Directory:
    """Return the peer `Directory` of a node that runs no server."""
    client = cluster.enter_context(closing(PeerClient(PeerOptions(authentication="none"))))
    return Directory(cluster.kube, client, cluster.clock, node, NAMESPACE)


def fill(cluster: Cluster, fingerprint: str = NOBODYS) -> None:
    """Add more than `SMALL_FLEET` nodes that report the tree as Ready and whose names sort last."""
    port = free_port()
    for number in range(SMALL_FLEET + 4):
        put_plugin(cluster.kube, f"z{number}", port)
        put_status(cluster.kube, f"z{number}", READY, fingerprint=fingerprint)
    put_status(cluster.kube, "own", fingerprint=fingerprint)


def test_only_nodes_that_serve_and_can_be_read_are_listed(cluster: Cluster) -> None:
    """Nodes with a malformed status or Pod, or a failed download, are skipped individually."""
    kube = cluster.kube
    for node in ("ready", "odd", "failed", "busy", "deleted"):
        put_plugin(kube, node, 9, "fd00::1" if node == "ready" else "127.0.0.9")
    put_plugin(kube, "portless", 0)
    put_plugin(kube, "pending", 9, "")
    unready = kube.stored(PODS, "plugin-deleted", NAMESPACE)
    kube.put(PODS, unready | {"status": {"podIP": "127.0.0.9", "conditions": [{}]}})
    for node in ("ready", "portless", "pending", "deleted"):
        put_status(kube, node, {"state": "Ready"}, READY)
    put_status(kube, "odd", {"digest": DIGEST, "state": "Dancing"})
    put_status(kube, "failed", {"digest": DIGEST, "state": "Failed"})
    put_status(kube, "busy", {"digest": DIGEST, "state": "Downloading", "downloadedBytes": 7})
    roster = directory_of(cluster).look_up(DIGEST)
    assert roster.ready == ("ready",)
    assert roster.downloading == {"busy": 7}
    assert roster.urls["ready"] == f"https://{NOBODYS}@[fd00::1]:9"


@pytest.mark.parametrize("fingerprint", ["", "0" * 32, "x" * 64, 7])
def test_a_plugin_without_a_fingerprint_has_no_url(cluster, fingerprint):
    for node in ("own", "unknown"):
        put_plugin(cluster.kube, node, 9)
    put_status(cluster.kube, "own", zone="a")
    put_status(cluster.kube, "unknown", READY, zone="b", fingerprint=fingerprint)
    roster = directory_of(cluster).look_up(DIGEST)
    assert list(roster.urls) == ["own"]
    assert roster.zones == {"own": "a", "unknown": "b"}


def test_a_lister_without_a_fingerprint_is_passed_over(cluster):
    """It would get this node's token. The next one names it for plugins that verify nothing."""
    unknown, _ = cluster.enter_context(fake_peer(lambda _, wire: wire.respond(200, b"{}")))
    put_plugin(cluster.kube, "a", unknown.port)
    lister = cluster.node("b")
    fill(cluster)
    directory = directory_of(cluster)
    assert "a" not in directory.look_up(DIGEST).urls
    assert unknown.connections == 0
    assert not directory.in_cooldown(f"https://127.0.0.1:{lister.port}/nodes")


def test_no_node_lists_a_large_fleet_whose_crd_drops_the_fingerprint(cluster):
    fill(cluster, fingerprint="")
    assert directory_of(cluster, "z9").look_up(DIGEST) == Roster()
    assert cluster.kube.count(f"list {NODE_MODEL_STORES.plural}") == 0
    assert cluster.kube.count(f"get {NODE_MODEL_STORES.plural}") <= 3


@pytest.mark.parametrize("nodes", [["own", "a"], "abcdefghijkl"], ids=["its own too", "most"])
def test_plugins_that_are_still_unready_after_an_outage_are_listed(cluster, nodes):
    for node in nodes:
        put_plugin(cluster.kube, node, 9)
        pod = cluster.kube.stored(PODS, f"plugin-{node}", NAMESPACE)
        cluster.kube.put(PODS, pod | {"status": {"podIP": "127.0.0.9"}})
    put_status(cluster.kube, "a", READY)
    assert directory_of(cluster).look_up(DIGEST).ready == ("a",)


def test_lookups_in_a_large_fleet_share_one_list_request(cluster: Cluster) -> None:
    """The first lookup is answered at once. The others share one list request a second later."""
    cluster.node("a")
    fill(cluster)
    directories = [directory_of(cluster, f"z{number}") for number in range(SMALL_FLEET)]
    first = directories[0].look_up(DIGEST)
    put_status(cluster.kube, "z0")
    with ThreadPoolExecutor(len(directories)) as pool:
        later = [pool.submit(directory.look_up, DIGEST) for directory in directories]
        cluster.clock.advance(1)
    assert len(first.ready) == SMALL_FLEET + 4
    assert {len(roster.result().ready) for roster in later} == {SMALL_FLEET + 3}
    assert cluster.kube.count(f"list {NODE_MODEL_STORES.plural}") == 2


def test_a_node_queries_the_api_server_if_no_plugin_lists_for_it(cluster: Cluster) -> None:
    """A node finds its peers through the API server if no other plugin can supply the list.

    In a large cluster a few plugins list peers for all nodes, but may be down, or lack that route.
    """
    fill(cluster)
    assert len(directory_of(cluster).look_up(DIGEST).ready) == SMALL_FLEET + 4


@pytest.mark.slow
def test_a_node_waits_for_a_slow_listing_plugin(cluster):
    """If the plugin that supplies the peer list is silent, the lookup fails without an API list.

    If every node sent its own list request, an overloaded API server would get slower still.
    """
    fill(cluster)
    put_plugin(cluster.kube, "a", cluster.enter_context(SilentServer()).port)
    put_status(cluster.kube, "a")
    with pytest.raises(AttemptError, match="no other plugin lists"):
        directory_of(cluster).look_up(DIGEST)
    assert cluster.kube.count(f"list {NODE_MODEL_STORES.plural}") == 0


def test_a_lister_without_the_api_server_is_replaced_by_the_next(cluster):
    cluster.node("a").sync._server._roster = lambda _: None
    cluster.node("b")
    fill(cluster)
    assert len(directory_of(cluster).look_up(DIGEST).ready) == SMALL_FLEET + 4


def test_a_lookup_fails_if_the_api_server_fails_the_listing_plugin(cluster: Cluster) -> None:
    cluster.node("a")
    fill(cluster)
    stores = f"list {NODE_MODEL_STORES.plural}"
    cluster.kube.failing[stores] = UnreachableError("no answer")
    with pytest.raises(AttemptError):
        directory_of(cluster).look_up(DIGEST)
    assert cluster.kube.count(stores) == 1


def test_a_cancelled_lookup_blames_no_lister(cluster: Cluster) -> None:
    """A cancelled peer lookup marks no plugin as failed, and does not ask the API server."""
    lister = cluster.node("a")
    fill(cluster)
    directory = directory_of(cluster)
    cancellation = Cancellation()
    cancellation.cancel()
    with cancellation.aborts_requests(), pytest.raises(AttemptError) as caught:
        directory.look_up(DIGEST)
    assert caught.value.reason is FailureReason.CANCELED
    assert not directory.in_cooldown(f"https://127.0.0.1:{lister.port}/nodes")
    assert cluster.kube.count(f"list {NODE_MODEL_STORES.plural}") == 0


def test_a_roster_reveals_no_digest(cluster: Cluster) -> None:
    """The peer list for one digest says nothing about the other models that the nodes have.

    A digest and a peer token are enough to download a model.
    """
    node = cluster.node("a")
    node.hold()
    cluster.node("b")
    client = cluster.enter_context(closing(PeerClient(PeerOptions(authentication="none"))))
    roster = client.roster(node.url, "sha256:" + "0" * 64)
    assert roster == Roster(roster.urls, fingerprints=roster.fingerprints)


def test_only_the_failed_peer_is_skipped_for_a_minute(cluster: Cluster) -> None:
    directory = directory_of(cluster)
    directory.start_cooldown("a")
    assert directory.in_cooldown("a") is True
    assert directory.in_cooldown("b") is False
    cluster.clock.advance(FAILED_COOLDOWN_SECONDS)
    assert not directory.in_cooldown("a")
