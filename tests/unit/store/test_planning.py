"""The prediction of a collection, which `gc --dry-run` prints."""

from gpustack_delivery.api_types.node_store import Watermarks
from gpustack_delivery.ports import FilesystemUsage
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.planning import CollectionInputs, plan


def test_a_plan_stops_at_the_low_watermark(node):
    node.start()
    for name in ("old", "new"):
        digest = node.add_artifact(name, repository=f"org/{name}", files={"f": name.encode() * 100})
        node.mount(digest, name=name)
        node.wait_for_attempts()
        node.clock.advance(1)
        node.unpublish()
    node.stop()
    (node.cache / "published/notes").mkdir()
    later = node.clock.now() + 700
    inputs = CollectionInputs(FilesystemUsage(1000, 800), Watermarks(75, 70), set(), later)
    old, new = plan(CacheRoot(node.cache, node.disk), node.disk, (), inputs)
    assert old.removed is True
    assert new.removed is False
    assert new.digest == digest
    assert new.reason == "usage is down to the low watermark without it"
