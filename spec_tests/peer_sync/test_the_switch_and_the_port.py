"""peer-sync#the-switch-and-the-port: off by port, or only pulling off by Setting."""

import pytest

from spec_tests import contract
from spec_tests.conditions import ready
from spec_tests.judging import WITH_ADDITION
from spec_tests.node_steps import expect_files, model
from spec_tests.peers import FakePeer, PeerClient, plugin_pods, sent_by_hub, tree_path
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Unsupported
from spec_tests.targets.loopback import free_port
from spec_tests.worlds import TINY

pytestmark = pytest.mark.feature("peer-sync")


def applied(world: World, *, enabled: bool) -> None:
    """Wait until peerSyncEnabled has this value on every node, and each plugin has read it."""

    def reported() -> bool:
        specs = [node.store()["spec"] for node in world.nodes.values()]
        return all(spec.get("peerSyncEnabled", True) is enabled for spec in specs)

    world.until(reported, "the Setting reaches every node", within_seconds=90)
    for node in world.nodes.values():
        world.until(node.observed, "the spec is applied", within_seconds=30)


@pytest.mark.rule("PS-OFF-01", "NS-REQ-05")
@pytest.mark.peers
def test_disabled_peer_sync_still_serves_but_pulls_from_the_hub(worlds: Worlds) -> None:
    """peerSyncEnabled is true, then false, then absent, and each time the node mounts a model that
    a peer holds. The model comes from the hub only while the field is false, and the node serves
    its trees throughout.
    """
    world = worlds(peer_port=free_port())
    client = PeerClient(world, "node-a")
    for name, enabled in (("true", True), ("false", False), ("absent", None)):
        change = {"spec": {"peerSyncEnabled": enabled}}
        world.api.patch(contract.API, "NodeModelStore", world.node.name, change)
        applied(world, enabled=enabled is not False)
        artifact = model(world, f"model-{name}", 2000)
        before = sent_by_hub(world)
        with FakePeer(world, f"peer-{name}", artifact.tree) as peer:
            world.node.mount(artifact, pod=artifact.name)
        sent = {"hub": sent_by_hub(world) - before, "peer": peer.sent_bytes}
        if enabled is False:
            expected = {"hub": 2000, "peer": 0}
        else:
            expected = {"hub": 0, "peer": 2000}
        assert sent == expected, f"bytes by source while peerSyncEnabled is {name}"
        if enabled is False:
            assert peer.requested_paths == [], "requests to a peer while peerSyncEnabled is false"
        status = client.status(tree_path(artifact.digest))
        assert status == 200, f"HTTP status of the node's listing while peerSyncEnabled is {name}"


@pytest.mark.rule("PS-OFF-01", "NS-REQ-05")
@pytest.mark.worker
def test_the_setting_propagates_to_every_node(worlds: Worlds) -> None:
    """The Setting model-store-peer-sync is false while two nodes mount a model, and is removed
    before a third does. The first two download from the hub and still serve, and the third pulls
    from them.
    """
    names = ("node-a", "node-b", "node-c")
    world = worlds(nodes=names, worker=True, peer_port=free_port())
    first, second, third = (world.nodes[name] for name in names)
    world.set_setting("model-store-peer-sync", "false")
    applied(world, enabled=False)
    artifact = world.artifact()
    world.advance(0)  # The plugins learn of the resolution by a watch.
    first.mount(artifact)
    ready(world, artifact, first)
    second.mount(artifact)
    assert sent_by_hub(world) == 2 * TINY.size_bytes, (
        "bytes sent by the hub for two nodes without sync"
    )
    assert PeerClient(world, "node-b").status(tree_path(artifact.digest)) == 200, (
        "the HTTP status of a listing while the Setting is false"
    )
    world.set_setting("model-store-peer-sync", None)
    applied(world, enabled=True)
    expect_files(third, third.mount(artifact), TINY)
    assert sent_by_hub(world) == 2 * TINY.size_bytes, (
        "bytes sent by the hub after a third node with sync"
    )


@pytest.mark.rule("PS-OFF-01")
@WITH_ADDITION
def test_port_zero_disables_peer_sync(worlds: Worlds, *, addition: bool) -> None:
    """The plugins are installed with the peer port 0, and two nodes mount one model. No plugin
    declares a peer port, and the hub sends two copies.
    """
    world = worlds(nodes=("node-a", "node-b"))
    if world.options.peer_port:
        raise Unsupported("the test needs plugins that were installed with peer sync turned off")
    artifact = world.artifact()
    for node in world.nodes.values():
        node.mount(artifact)
        world.advance(1)
    assert sent_by_hub(world) == 2 * TINY.size_bytes, "bytes sent by the hub for two nodes"
    assert plugin_pods(world) == [], "plugin Pods that declare a peer port"
    if addition:
        account = world.as_user(world.backend.plugin_user, {})
        code, _ = account.request("GET", f"/api/v1/namespaces/{contract.OPERATOR_NAMESPACE}/pods")
        assert code == 403, "the answer when the plugin's account lists Pods"
