"""operations#uninstall-and-moving-the-cache: what goes with the driver, and what stays."""

import pytest

from spec_tests import contract
from spec_tests.nodes import SpecNode
from spec_tests.observe import files_containing
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds

pytestmark = pytest.mark.worker


@pytest.mark.rule("OP-UNI-01")
@pytest.mark.installed_disk
def test_uninstall_deletes_node_stores_and_keeps_the_cache(worlds: Worlds) -> None:
    """The CSIDriver and the plugins of two nodes with a cached model are removed, and return ten
    minutes later. Every NodeModelStore must be gone in between, and both nodes must then mount the
    model without a download.
    """
    world = worlds(nodes=("node-a", "node-b"), worker=True)
    artifact = world.artifact()
    world.advance(0)  # The plugins learn of the resolution by a watch.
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
        "every NodeModelStore is gone after the CSIDriver was deleted",
        within_seconds=60,
    )
    world.advance(600)
    back = [name for name, node in world.nodes.items() if node.store()]
    assert back == [], "the NodeModelStores ten minutes after the CSIDriver was deleted"
    assert before, "no file of the cache held model.safetensors after it had been mounted"
    lost = before - set(files_containing(world.node.cache_root, weights))
    assert sorted(map(str, lost)) == [], "the cached files that the uninstallation removed"
    world.hub.requests.clear()
    driver["metadata"] = {"name": contract.DRIVER}
    world.api.create(driver)
    for node in world.nodes.values():
        node.start_plugin()
        wait_and_mount(world, node, artifact)
    assert len(world.hub_requests(host="cdn")) == 0, "download requests after the reinstallation"


def wait_and_mount(world: World, node: SpecNode, artifact: Artifact) -> None:
    """Wait until a node reports its copy again, and mount it."""
    world.until(
        lambda: node.entry(artifact.digest).get("state") == "Ready",
        f"{node.name} lists its old copy as Ready after the reinstallation",
        within_seconds=120,
    )
    answer = node.publish(node.call(artifact))
    assert answer.ok, f"a mount of the old copy on {node.name}: {answer}"
