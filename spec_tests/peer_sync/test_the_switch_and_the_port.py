"""peer-sync#the-switch-and-the-port: off by port, or only pulling off by Setting."""

from __future__ import annotations

import pytest

from spec_tests import contract
from spec_tests.conditions import ready
from spec_tests.judging import WITH_ADDITION
from spec_tests.peers import FakePeer, PeerClient, plugin_pods, sent_by_hub, tree_path
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Unsupported
from spec_tests.targets.loopback import free_port
from spec_tests.worlds import TINY

pytestmark = pytest.mark.feature("peer-sync")


def applied(world: World, *, enabled: bool) -> None:
    """Wait until every node's specification says so, and its plugin has read it."""

    def reported() -> bool:
        specs = [node.store()["spec"] for node in world.nodes.values()]
        return all(spec.get("peerSyncEnabled", True) is enabled for spec in specs)

    world.until(reported, "the Setting reaches every node", within_seconds=90)
    for node in world.nodes.values():
        world.until(node.observed, "the spec is applied", within_seconds=30)


@pytest.mark.rule("PS-OFF-01")
def test_disabled_peer_sync_still_serves_but_pulls_from_the_hub(worlds: Worlds) -> None:
    """peerSyncEnabled false: peers may still read from this node, which asks the hub alone."""
    world = worlds(peer_port=free_port())
    world.stand_in.reconfigure("node-a", lambda spec: spec.update(peerSyncEnabled=False))
    world.advance(1)
    artifact = world.artifact()
    with FakePeer(world, "honest", TINY) as peer:
        world.node.mount(artifact)
        assert peer.requested_paths == []
    assert sent_by_hub(world) == TINY.size_bytes
    assert PeerClient(world, "node-a").status(tree_path(TINY.digest)) == 200


@pytest.mark.rule("PS-OFF-01", "NS-REQ-05")
def test_the_setting_applies_without_a_restart(worlds: Worlds) -> None:
    """Switched on again, the next tree comes from the peer."""
    world = worlds(peer_port=free_port())
    world.stand_in.reconfigure("node-a", lambda spec: spec.update(peerSyncEnabled=False))
    world.advance(1)
    world.stand_in.reconfigure("node-a", lambda spec: spec.pop("peerSyncEnabled"))
    world.advance(1)
    with FakePeer(world, "honest", TINY) as peer:
        world.node.mount(world.artifact())
        assert peer.sent_bytes == TINY.size_bytes
    assert sent_by_hub(world) == 0


@pytest.mark.rule("PS-OFF-01", "NS-REQ-05")
def test_the_setting_propagates_to_every_node(worlds: Worlds) -> None:
    """The Setting alone is changed: nodes ask the hub, and after the next change each other."""
    names = ("node-a", "node-b", "node-c")
    world = worlds(nodes=names, worker=True, peer_port=free_port())
    first, second, third = (world.nodes[name] for name in names)
    world.set_setting("model-store-peer-sync", "false")
    applied(world, enabled=False)
    artifact = world.artifact()
    first.mount(artifact)
    ready(world, artifact, first)
    second.mount(artifact)
    assert sent_by_hub(world) == 2 * TINY.size_bytes
    assert PeerClient(world, "node-b").status(tree_path(artifact.digest)) == 200
    world.set_setting("model-store-peer-sync", None)
    applied(world, enabled=True)
    assert third.read_all(third.mount(artifact)) == TINY.contents()
    assert sent_by_hub(world) == 2 * TINY.size_bytes


@pytest.mark.rule("PS-OFF-01")
@WITH_ADDITION
def test_port_zero_disables_peer_sync(worlds: Worlds, *, addition: bool) -> None:
    """No plugin has a port for peers, and every node asks the hub."""
    world = worlds(nodes=("node-a", "node-b"))
    if world.options.peer_port:
        raise Unsupported("the test needs plugins that were installed with peer sync turned off")
    artifact = world.artifact()
    for node in world.nodes.values():
        node.mount(artifact)
        world.advance(1)
    assert sent_by_hub(world) == 2 * TINY.size_bytes
    assert plugin_pods(world) == []
    if addition:
        account = world.as_user(world.backend.plugin_user, {})
        code, _ = account.request("GET", f"/api/v1/namespaces/{contract.OPERATOR_NAMESPACE}/pods")
        assert code == 403, "the answer when the plugin's account lists Pods"
