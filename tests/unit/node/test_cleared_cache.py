"""An administrator frees the disk by hand while the plugin runs."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from gpustack_delivery.errors import ConfigurationFault, HostFault
from gpustack_delivery.node.cache import CacheRoot
from gpustack_delivery.node.directories import delete_tree
from spec_tests.waiting import eventually
from tests.unit.fakes import FakeDisk
from tests.unit.node.stage import Stage


def test_a_cache_that_was_emptied_is_laid_out_again(stage: Stage) -> None:
    """The next mount delivers the tree again, and the next start accepts the root."""
    digest = stage.artifact()
    stage.start()
    stage.mounted(digest)
    assert stage.unpublish() == ("OK", "")
    for entry in stage.cache.iterdir():
        delete_tree(entry)
    stage.mounted(digest, "u2")
    stage.stop()
    stage.start()
    assert stage.publish(digest, "u3") == ("OK", "")


def test_a_removed_root_is_recreated_and_locked(stage: Stage) -> None:
    """Another plugin must not use the new one at the same time."""
    digest = stage.artifact()
    stage.start()
    delete_tree(stage.cache)
    stage.mounted(digest)
    with pytest.raises(ConfigurationFault, match="in use by another model manager"):
        CacheRoot(stage.cache, stage.disk).open()


def test_a_container_that_sees_a_removed_root_says_so(tmp_path: Path) -> None:
    """Its mount stays on the directory that is gone, and nothing can be made there."""
    (tmp_path / "cache").mkdir()
    held = os.open(tmp_path / "cache", os.O_RDONLY)
    root = CacheRoot(Path(f"/proc/self/fd/{held}"), FakeDisk())
    root.open()
    delete_tree(tmp_path / "cache")
    with pytest.raises(HostFault, match="was removed while this plugin ran: restart"):
        root.ensure_layout()
    root.close()
    os.close(held)


def test_trees_go_although_the_trash_was_removed(stage: Stage) -> None:
    """A tree that cannot be moved there would be counted as gone and take its room for ever."""
    digest = stage.artifact()
    stage.start()
    stage.mounted(digest)
    assert stage.unpublish() == ("OK", "")
    shutil.rmtree(stage.cache / "trash")
    stage.clock.advance(601)
    stage.disk.used_bytes = 900_000_000
    stage.configure(generation=2)
    eventually(lambda: not stage.tree(digest).exists(), "the collection")
