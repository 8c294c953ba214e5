"""The cache's disk is unmounted, is mounted late, or is replaced by another."""

import errno
import json
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.errors import RestartNeededError
from gpustack_delivery.ports import Mount
from gpustack_delivery.store.ledger.place import CachePlace, DiskMissingError, RequiredMount
from gpustack_delivery.store.markers import Marker
from spec_tests.waiting import eventually
from tests.unit.fakes import FakeDisk


def start_on(node, path):
    """Restart the plugin as if its cache were at this path within its filesystem."""
    node.stop()
    node.mounts.mounts = [Mount(node.cache, path, "8:2", read_only=False)]
    node.start()


def test_a_moved_cache_is_reported_until_it_is_back(node):
    digest = node.add_artifact()
    start_on(node, "/models")
    node.mount(digest)
    node.unpublish()
    record = node.socket.with_name("cache-place.json")
    eventually(lambda: record.exists() and digest in record.read_text(), "the record")
    node.stop()
    disk = node.cache.rename(node.root / "disk")
    for count in (1, 2):
        start_on(node, "/var/lib/gpustack/models")
        eventually(lambda count=count: len(node.events("CacheMoved")) == count, "the Event")
    message = eventually(lambda: node.condition("CacheMoved"), "the condition")["message"]
    assert "was /models on a filesystem of 953.6 MiB, and is now /var/lib/" in message
    assert "drain the node, move what is in the cache now out of the mount point" in message
    assert message.endswith("cache-place.json on the node")
    assert node.metric("gpustack_model_manager_cache_moved") == 1
    node.stop()
    node.cache.rename(node.root / "beneath")
    disk.rename(node.cache)
    start_on(node, "/models")
    eventually(lambda: not node.condition("CacheMoved"), "the end of the condition")
    left = "what is left in /var/lib/gpustack/models"
    eventually(lambda: any(left in one["message"] for one in node.events("CacheMoved")))


def test_following_the_advice_on_a_missing_disk_loses_no_model(node):
    """The steps in the CacheMoved condition recover all models after a start without the disk.

    One model is on the disk, another beneath its mount point, and the hub has neither.
    """
    on_the_disk = node.add_artifact()
    beneath = node.add_artifact("later", repository="org/later", files={"later.bin": b"later"})
    start_on(node, "/models")
    node.mount(on_the_disk)
    node.unpublish()
    record = node.socket.with_name("cache-place.json")
    eventually(lambda: record.exists() and on_the_disk in record.read_text(), "the record")
    node.stop()
    disk = node.cache.rename(node.root / "disk")
    start_on(node, "/var/lib/gpustack/models")
    node.mount(beneath, "u2", name="later")
    advice = eventually(lambda: node.condition("CacheMoved"), "the condition")["message"]
    assert "drain the node, move what is in the cache now out of the mount point" in advice
    node.hub.repositories.clear()

    assert node.unpublish("u2") == ("OK", "")
    node.stop()
    moved_out = node.cache.rename(node.root / "moved-out")
    disk.rename(node.cache)
    start_on(node, "/models")

    eventually(lambda: not node.condition("CacheMoved"), "the end of the condition")
    node.mount(on_the_disk, "u3")
    medium = str(node.root / "medium")
    assert main(["export", f"--cache-root={moved_out}", medium]) == 0
    assert main(["import", f"--cache-root={node.cache}", medium]) == 0
    assert (node.tree(beneath) / "later.bin").read_bytes() == b"later"


TREE = Marker("sha256:" + "0" * 64, 1, 1, published_at=1000.5)
AGAIN = replace(TREE, published_at=2000.0)


@pytest.mark.parametrize("changed", ["filesystem", "path"])
@pytest.mark.parametrize(
    ("before", "after", "required", "told", "stays"),
    [
        ([TREE], [], False, 1, True),
        ([TREE], [AGAIN], False, 1, True),
        ([TREE], [], True, 1, False),
        ([TREE], [TREE], False, 0, False),
        ([], [], False, 0, False),
    ],
)
def test_a_cache_counts_as_moved_only_if_models_were_left_behind(
    tmp_path, changed, before, after, required, told, *, stays
):
    """A cache at a new path or device is reported as moved only if it lacks its earlier models.

    Deleting the file that records the cache's location clears the report.
    """
    file = tmp_path / "place.json"
    said = []
    place = CachePlace(tmp_path, FakeDisk(), file, required=required, tell=said.append)
    place.update((), before)
    file.write_text(file.read_text().replace(f'"{changed}":"', f'"{changed}":"other'))
    place.update((), after)
    place.update((), [*after, AGAIN])
    assert len(said) == told
    assert bool(place.moved) == stays
    file.unlink()
    place.update((), after)
    assert not place.moved


@pytest.mark.parametrize(("present", "moved"), [([], True), ([TREE], False)])
def test_with_an_earlier_releases_record_only_an_empty_cache_counts_as_moved(
    tmp_path, present, moved
):
    file = tmp_path / "place.json"
    home = {"path": "/other", "filesystem": "1", "size_bytes": 1}
    file.write_text(json.dumps({"root": str(tmp_path), "home": home}))
    place = CachePlace(tmp_path, FakeDisk(), file, required=False, tell=Mock())
    place.update((), present)
    assert bool(place.moved) == moved


def test_the_plugin_restarts_when_its_required_mount_is_gone(node):
    """The plugin asks for a restart when the node unmounts the disk that the cache must be on.

    Its container would otherwise keep using that disk.
    """
    required = Mock(path=node.root)
    node.start(required_mount=required)
    required.check.side_effect = DiskMissingError("it is gone")
    node.advance_until(lambda: node.restarts, "the restart")
    assert node.restarts[0] == "it is gone"


def test_a_mount_from_an_earlier_disk_is_not_called_damaged(node):
    digest = node.start_with_mount()
    cache = node.plugin._cache
    (mount,) = node.mounts.table()
    node.wait_for_attempts()
    assert cache.trees.remove(digest, in_use=lambda _: False)
    assert cache.shows_damage(mount, ())
    assert not cache.shows_damage(replace(mount, device="8:9"), ())


def test_a_mount_from_an_earlier_folder_is_damaged_only_once_that_is_deleted(node):
    """A node that changes its pool may get another cache folder on the same disk."""
    node.start_with_mount()
    node.stop()
    node.cache = node.root / "pool"
    node.start()
    damaged = node.plugin._damaged
    damaged.search(node.plugin._cache, node.mounts.table(), ())
    assert damaged.count() == 0
    node.mounts.mounts = [replace(one, root=f"{one.root}//deleted") for one in node.mounts.mounts]
    node.advance_until(lambda: node.events("ModelDamaged"), "the Event")
    assert node.unpublish() == ("OK", "")
    assert not node.mounts.table()


def test_the_plugin_waits_for_a_required_mount(node):
    digest = node.add_artifact()
    node.start(wait=False, required_mount=RequiredMount(node.cache))
    ready = eventually(lambda: node.condition("Ready"), "the report")
    assert ready["status"] == "False"
    assert f"no filesystem is mounted at {node.cache}" in ready["message"]
    eventually(lambda: "no filesystem is mounted" in node.publish(digest)[1], "the refusal")
    assert node.unpublish() == ("OK", "")
    assert not os.path.lexists(node.cache)
    assert not node.restarts


def test_a_required_mount_must_be_the_one_that_the_plugin_sees(tmp_path, monkeypatch):
    """A disk that the host mounts after the container has started requires a restart."""
    disk = tmp_path / "disk"
    host = tmp_path / "host"
    point = host / disk.relative_to("/")
    required = RequiredMount(disk, host)
    (disk / "cache").mkdir(parents=True)
    point.mkdir(parents=True)
    with pytest.raises(DiskMissingError):
        required.check(disk / "cache")
    monkeypatch.setattr(Path, "lstat", Mock(return_value=Mock(st_dev=-1)))
    with pytest.raises(RestartNeededError):
        required.check(disk / "cache")
    (point / "cache").mkdir()
    with pytest.raises(RestartNeededError):
        required.check(disk / "cache")
    (point / "cache").rmdir()
    (point / "cache").symlink_to(disk / "cache")
    required.check(disk / "cache")


def test_a_required_mount_that_fails_is_not_called_missing(tmp_path, monkeypatch):
    """The check that the cache's disk is mounted raises nothing on an I/O error."""
    monkeypatch.setattr(Path, "lstat", Mock(side_effect=OSError(errno.EIO, "")))
    RequiredMount(tmp_path).check(tmp_path)
