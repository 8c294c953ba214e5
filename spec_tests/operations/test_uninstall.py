"""operations#uninstall-and-moving-the-cache: what goes with the driver, and what stays."""

from __future__ import annotations

import pytest

from spec_tests import contract
from spec_tests.nodes import SpecNode
from spec_tests.observe import files_containing
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds


@pytest.mark.rule("OP-UNI-01")
def test_uninstall_deletes_node_stores_and_keeps_the_cache(worlds: Worlds) -> None:
    """Every NodeModelStore is deleted; the cache is used again after a reinstall."""
    world = worlds(nodes=("node-a", "node-b"), worker=True)
    artifact = world.artifact()
    for name in ("node-a", "node-b"):
        node = world.nodes[name]
        node.unpublish(node.mount(artifact))
    driver = world.api.get("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    weights = artifact.tree.contents()["model.safetensors"]
    before = set(files_containing(world.node.cache_root, weights))
    world.api.delete("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    for node in world.nodes.values():
        node.stop_plugin()
    world.until(
        lambda: not any(node.store() for node in world.nodes.values()),
        "every object is gone",
        within_seconds=60,
    )
    world.advance(600)
    assert not any(node.store() for node in world.nodes.values())
    assert before, "no file of the cache held the weights"
    assert before <= set(files_containing(world.node.cache_root, weights))
    world.hub.requests.clear()
    driver["metadata"] = {"name": contract.DRIVER}
    world.api.create(driver)
    for node in world.nodes.values():
        node.start_plugin()
        wait_and_mount(world, node, artifact)
    assert world.hub_requests("*", host="cdn") == [], "it was downloaded again"


def wait_and_mount(world: World, node: SpecNode, artifact: Artifact) -> None:
    """Wait until a node reports its copy again, and mount it."""
    world.until(
        lambda: node.entry(artifact.digest).get("state") == "Ready",
        "the copy is picked up",
        within_seconds=120,
    )
    assert node.publish(node.call(artifact)).ok
