"""The plugin recovers when an administrator deletes all or part of the cache by hand."""

import errno
import os
import shutil
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import ConfigurationError, HostError, RestartNeededError
from gpustack_delivery.node import reporter
from gpustack_delivery.store.files import delete_tree, try_lock
from gpustack_delivery.store.layout import CacheRoot
from spec_tests.waiting import eventually
from tests.unit.fakes import FakeDisk
from tests.unit.node.harness import NodeHarness


def remove(path: Path) -> None:
    """Delete a path recursively, and retry if the plugin writes below it meanwhile."""

    def removed() -> bool:
        with suppress(OSError):
            delete_tree(path)
            return True
        return not path.exists()

    eventually(removed, "the deletion")


def test_a_cache_that_was_emptied_is_laid_out_again(node: NodeHarness) -> None:
    """The next mount delivers the tree again, and the next start accepts the root."""
    digest = node.start_with_mount()
    assert node.unpublish() == ("OK", "")
    for entry in node.cache.iterdir():
        remove(entry)
    node.mount(digest, "u2")
    node.restart()
    assert node.publish(digest, "u3") == ("OK", "")


@pytest.mark.parametrize("pattern", ["published/*/tree/weights/*", "published/*", "*"])
def test_a_deleted_tree_leaves_the_status_within_five_minutes(
    node: NodeHarness, pattern: str
) -> None:
    digest = node.start_with_mount()
    eventually(lambda: node.model(digest).get("referenced"), "the report")
    for path in list(node.cache.glob(pattern)):
        remove(path)
    assert reporter.INSPECTION_SECONDS + reporter.RESYNC_SECONDS < 300
    node.advance_until(lambda: node.condition("ModelsDamaged"))
    assert not node.model(digest)
    assert node.metric("gpustack_model_manager_damaged_mounts") == 1
    node.mount(digest, "u2")
    node.advance_until(lambda: [one for one in node.events("ModelDamaged") if one["count"] > 1])
    assert [one["involvedObject"]["name"] for one in node.events("ModelDamaged")] == ["u1"]
    node.unpublish()
    eventually(lambda: not node.condition("ModelsDamaged"), "the end of the condition")


def test_a_new_pin_does_not_count_a_tree_that_is_gone(node: NodeHarness) -> None:
    digest = node.start_with_mount()
    remove(node.tree(digest))
    node.configure(generation=2, pinned=[digest])
    eventually(lambda: node.status().get("observedGeneration") == 2, "the report")
    assert not node.model(digest)


def test_a_pod_is_warned_if_its_tree_was_deleted_while_no_plugin_ran(node: NodeHarness) -> None:
    digest = node.start_with_mount()
    eventually(lambda: node.model(digest).get("referenced"), "the report")
    eventually(lambda: "u1" in node.socket.with_name("mounts.json").read_text(), "the copy")
    node.stop()
    remove(node.cache)
    node.mounts.mounts = [replace(one, root=f"{one.root}//deleted") for one in node.mounts.mounts]
    node.start()
    (event,) = eventually(lambda: node.events("ModelDamaged"), "the Event")
    assert event["involvedObject"]["name"] == "u1"


def test_a_pod_is_warned_if_its_view_loses_files(node: NodeHarness) -> None:
    digest = node.start_with_mount()
    node.mount(digest, "u2", layout="HuggingFaceCache")
    remove(next(node.cache.glob("published/*/views/**/config.json")))
    node.advance_until(lambda: node.events("ModelDamaged"))
    assert [one["involvedObject"]["name"] for one in node.events("ModelDamaged")] == ["u2"]
    assert node.model(digest)["state"] == "Ready"


def test_a_removed_root_is_recreated_and_locked(node: NodeHarness) -> None:
    digest = node.add_artifact()
    node.start()
    remove(node.cache)
    node.mount(digest)
    with pytest.raises(ConfigurationError, match="in use by another model manager"):
        CacheRoot(node.cache, node.disk).open()


def test_a_root_removed_under_a_bind_mount_needs_a_restart(tmp_path: Path) -> None:
    """If the host deletes the cache folder, the plugin raises `RestartNeededError`.

    The container still sees the deleted folder, in which nothing can be created.
    """
    (tmp_path / "cache").mkdir()
    held = os.open(tmp_path / "cache", os.O_RDONLY)
    root = CacheRoot(Path(f"/proc/self/fd/{held}"), FakeDisk())
    root.open()
    delete_tree(tmp_path / "cache")
    with pytest.raises(RestartNeededError, match="was removed while this plugin ran: restart"):
        root.ensure_layout()
    root.close()
    os.close(held)


def test_collection_recreates_a_removed_trash_folder(node: NodeHarness) -> None:
    """Without a trash folder, a tree would count as removed and keep its space."""
    digest = node.start_with_mount()
    assert node.unpublish() == ("OK", "")
    shutil.rmtree(node.cache / "trash")
    node.clock.advance(601)
    node.disk.used_bytes = 900_000_000
    node.configure(generation=2)
    eventually(lambda: not node.tree(digest).exists(), "the collection")


@pytest.mark.parametrize("obstacle", ["another plugin", "no descriptor"])
def test_a_new_root_is_refused_until_it_is_locked(tmp_path, monkeypatch, obstacle):
    with closing(CacheRoot(tmp_path / "cache", FakeDisk())) as root:
        root.open()
        delete_tree(root.path)
        with closing(CacheRoot(root.path, FakeDisk())) as other, monkeypatch.context() as patch:
            other.open()
            if obstacle == "no descriptor":
                patch.setattr(os, "open", Mock(side_effect=OSError(errno.EMFILE, "too many")))
            with suppress(ConfigurationError, HostError):
                root.ensure_layout()
            with pytest.raises(HostError):
                root.ensure_layout()
        root.ensure_layout()
        with pytest.raises(BlockingIOError), try_lock(root.path):
            pass
