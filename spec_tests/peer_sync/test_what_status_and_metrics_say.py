"""peer-sync#what-the-status-and-metrics-say: where a tree's bytes came from."""

from typing import Final

import pytest

from spec_tests.conditions import ready
from spec_tests.contract import one_file, pseudo_random
from spec_tests.judging import ADDITION
from spec_tests.nodes import SpecNode
from spec_tests.peers import FakePeer
from spec_tests.scenario import Worlds
from spec_tests.targets.loopback import free_port
from spec_tests.worlds import TINY

pytestmark = pytest.mark.feature("peer-sync")
MIB: Final = 1 << 20


def received(node: SpecNode, kind: str) -> float:
    """Return the bytes that a node has counted from one kind of source."""
    return node.metrics().value("gpustack_model_manager_download_bytes_total", source=kind)


@pytest.mark.rule("PS-CLI-03", "NS-RES-11", "NS-MET-02")
@pytest.mark.peers
def test_hub_and_peer_bytes_are_counted_separately(worlds: Worlds) -> None:
    """One node downloads a model from the hub, and a second pulls it from the first. Each counts
    the bytes under its own kind of source and reports that source, also after a restart.
    """
    world = worlds(nodes=("node-a", "node-b"), peer_port=free_port())
    artifact = world.artifact()
    first, second = world.nodes.values()
    first.mount(artifact)
    assert ready(world, artifact, first)["source"] == "Hub", "the first node's source"
    world.advance(0)  # The next node may know its peers from a watch.
    second.mount(artifact)
    assert ready(world, artifact, second)["source"] == "Peer", "the second node's source"
    metric = "download_bytes_total"
    assert received(first, "hub") == TINY.size_bytes, f"the first node's {metric} for hub"
    assert received(first, "peer") == 0, f"the first node's {metric} for peer"
    assert received(second, "hub") == 0, f"the second node's {metric} for hub"
    assert received(second, "peer") == TINY.size_bytes, f"the second node's {metric} for peer"
    second.restart_plugin()
    second.mount(artifact, pod="later")
    world.advance(5)
    assert ready(world, artifact, second).get("source") == "Peer", "the source after a restart"


@pytest.mark.rule("PS-CLI-03", "NS-RES-11")
@pytest.mark.peers
@pytest.mark.parametrize(
    ("peer_mib", "majority"), [(9, "Hub"), pytest.param(60, "Peer", marks=ADDITION)]
)
def test_the_source_of_most_bytes_is_reported(worlds: Worlds, peer_mib: int, majority: str) -> None:
    """A peer dies after a small or a large part of a 64 MiB file, and the hub sends the rest. The
    source is the one that sent most bytes, and both kinds are counted.
    """
    world = worlds(peer_port=free_port())
    tree = one_file("big.safetensors", pseudo_random(MIB, seed=13) * 64)
    artifact = world.artifact(repository=world.repository("acme/big", tree))
    with FakePeer(world, "mortal", tree, dies_after=peer_mib * MIB):
        world.node.mount(artifact)
    assert ready(world, artifact)["source"] == majority, (
        f"the source after a peer sent {peer_mib} of 64 MiB"
    )
    assert received(world.node, "peer") > 0, "download_bytes_total for the source peer"
    assert received(world.node, "hub") > 0, "download_bytes_total for the source hub"


@pytest.mark.rule("PS-CLI-03", "NS-RES-11")
@pytest.mark.peers
def test_corrupt_peer_bytes_do_not_decide_the_source(worlds: Worlds) -> None:
    """A peer sends three small files correctly, and the weights with a wrong byte. The hub sends
    the weights again, which are most of the bytes, so the tree's source is Hub.
    """
    world = worlds(peer_port=free_port())
    weights = TINY.contents()["model.safetensors"]

    def corrupt_weights(content: bytes) -> bytes:
        if content == weights:
            return b"x" + content[1:]
        return content

    with FakePeer(world, "liar", TINY, content=corrupt_weights):
        artifact = world.artifact()
        world.node.mount(artifact)
    assert ready(world, artifact)["source"] == "Hub", (
        "the source after the hub replaced the weights"
    )
    assert world.node.entry(artifact.digest)["sizeBytes"] == TINY.size_bytes, (
        "the entry's sizeBytes"
    )
