"""Opening a cache migrates what earlier releases stored, whatever interrupts or hinders that.

Each file in `archives` is a cache into which that release's `import` has put the model `FILES`.
"""

import errno
import itertools
import json
import os
import shutil
import stat
import subprocess
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.store.layout import LAYOUT, hex_of
from gpustack_delivery.store.node_cache import NodeCache
from gpustack_delivery.store.upgrades import first_check, migration
from tests.unit.fakes import FakeDisk, ManualClock
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import FILES, read_files
from tests.unit.store.media.exports import write_export

ARCHIVES = Path(__file__).with_name("archives")
WAITING = manifest_of(FILES).digest
MODELS = {name: {"d/name": name.encode(), "config.json": b"{}"} for name in ("import", "download")}
IMPORTED, DOWNLOADED = (manifest_of(files).digest for files in MODELS.values())
FAILED = "sha256:" + "f" * 64
MARKER_NS = 2_000_000_000 * 10**9
CHANGING_CALLS = ("open", "write", "chmod", "rename", "replace", "unlink", "rmdir")


def unpack(cache, version="0.1.0"):
    """Extract an archive with its modes, which the filters of `tarfile` would change."""
    cache.mkdir(exist_ok=True)
    archive = ARCHIVES / f"waiting-import-{version}.tar.gz"
    subprocess.run(["tar", "--no-same-owner", "-xpf", archive, "-C", cache], check=True)  # noqa: S603, S607 - our own archive


def publish_as_first_builds(cache, files, **fields):
    manifest = manifest_of(files)
    folder = write_export(cache / "published", files) / hex_of(manifest.digest)
    marker = {
        "digest": manifest.digest,
        "manifestFormat": "gpustack-manifest v1",
        "sizeBytes": manifest.size_bytes,
        "fileCount": manifest.file_count,
        "publishedTime": "2026-01-01T00:00:00Z",
    }
    (folder / "marker").write_text(json.dumps(marker | fields))
    os.utime(folder / "marker", ns=(MARKER_NS, MARKER_NS))
    for path in (folder / "tree", *(folder / "tree").rglob("*")):
        path.chmod(0o555 if path.is_dir() else 0o444)


def old_cache(cache):
    """Make a cache of the first builds with two trees, a waiting import and a failure."""
    unpack(cache)
    publish_as_first_builds(cache, MODELS["import"], attempt=0)
    publish_as_first_builds(cache, MODELS["download"], attempt=1, source="Hub")
    for name in ("refs", "digests"):
        (cache / "ledger" / name).mkdir(parents=True)
    failure = {"lastAttempt": 3, "reason": "SourceUnavailable", "message": "no node holds it"}
    record_of(cache, FAILED).write_text(json.dumps(failure))
    return cache


def record_of(cache, digest):
    return cache / "ledger/digests" / f"{hex_of(digest)}.json"


def stored_marker(cache, digest):
    return json.loads((cache / "published" / hex_of(digest) / "marker").read_text())


def modes(cache, trees="*"):
    return {path.lstat().st_mode for path in cache.glob(f"published/{trees}/tree/**")}


def looks(cache):
    return {path: (path.lstat().st_ino, path.lstat().st_ctime_ns) for path in cache.rglob("*")}


@contextmanager
def opened(path, clock=None):
    cache = NodeCache(path, Mock(), FakeDisk(), clock or ManualClock())
    cache.open()
    with closing(cache.root):
        yield cache


def assert_mounts(cache, digest, files):
    with cache.trees.hold(digest) as tree:
        assert read_files(tree) == files


def assert_migrated(path):
    assert (path / "layout").read_bytes() == LAYOUT
    assert not [*path.glob("imported/*")]
    assert modes(path) == {stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755}
    for digest in (IMPORTED, DOWNLOADED):
        assert stored_marker(path, digest)["sealedNanoseconds"] == MARKER_NS
    for digest in (IMPORTED, WAITING):
        assert stored_marker(path, digest)["audience"]["scope"] == "Everyone"
    assert "audience" not in stored_marker(path, DOWNLOADED)
    failure = json.loads(record_of(path, FAILED).read_text())
    assert (failure["source"], failure["lastAttempt"]) == ("peers", 3)
    with opened(path) as cache:
        assert all(map(first_check.is_due, cache.trees.markers()))
        assert cache.digest_records.get(WAITING).used_at
        for files in (FILES, *MODELS.values()):
            assert_mounts(cache, manifest_of(files).digest, files)


class Killed(BaseException):
    """Stands for SIGKILL, after which no call changes the disk."""


@contextmanager
def changes_fail(error, *, after=0):
    """Let this many calls change the disk, and raise `error` from all further ones."""
    calls = itertools.count()

    def failing(name, real):
        def call(*arguments, **more):
            changes = name != "open" or arguments[1] & os.O_CREAT
            if changes and next(calls) >= after:
                raise error
            return real(*arguments, **more)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in CHANGING_CALLS:
            patch.setattr(os, name, failing(name, getattr(os, name)))
        yield


def test_opening_migrates_a_cache_and_opening_it_again_changes_nothing(tmp_path):
    with opened(old_cache(tmp_path)):
        before = looks(tmp_path)
    with opened(tmp_path):
        assert looks(tmp_path) == before
    assert_migrated(tmp_path)


def test_a_kill_at_any_change_is_made_good_by_the_next_start(tmp_path):
    for done in itertools.count():
        path = old_cache(tmp_path / str(done))
        with suppress(Killed), changes_fail(Killed(), after=done), opened(path):
            break
        with opened(path):
            pass
        assert_migrated(path)
    assert done > 30


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EROFS])
def test_a_disk_that_takes_no_writes_stops_neither_the_start_nor_a_mount(tmp_path, code):
    old_cache(tmp_path)
    with changes_fail(OSError(code, os.strerror(code))), opened(tmp_path) as cache:
        for files in MODELS.values():
            assert_mounts(cache, manifest_of(files).digest, files)
        assert cache.trees.marker(IMPORTED).was_open_to_all
        assert cache.digest_records.get(FAILED).source == "peers"
    with opened(tmp_path):
        pass
    assert_migrated(tmp_path)


def test_a_waiting_import_is_published_when_the_disk_has_room_again(node):
    unpack(node.cache)
    node.disk.fail_sync = lambda path: path.name in {"marker.tmp", "published"}
    node.start()
    assert not node.tree(WAITING).exists()
    node.disk.fail_sync = lambda _: False
    node.advance_until(lambda: node.model(WAITING).get("state") == "Ready", "the publication")


def test_a_bad_tree_keeps_no_other_from_its_migration(tmp_path):
    bad = old_cache(tmp_path) / "published" / hex_of(DOWNLOADED)
    (bad / "marker.tmp").mkdir()
    outside = (bad / "tree").rename(bad / "outside")
    (bad / "tree").symlink_to(outside)
    with opened(tmp_path) as cache:
        assert cache.trees.has(WAITING)
    assert modes(tmp_path, hex_of(IMPORTED)) == {stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755}
    assert "audience" in stored_marker(tmp_path, IMPORTED)
    assert stat.S_IMODE(outside.stat().st_mode) == 0o555


def test_a_tree_of_an_unknown_kind_is_left_as_it_is(tmp_path):
    unpack(tmp_path)
    publish_as_first_builds(tmp_path, MODELS["import"], attempt=1, source="Forge")
    before = looks(tmp_path / "published" / hex_of(IMPORTED))
    with opened(tmp_path):
        assert looks(tmp_path / "published" / hex_of(IMPORTED)) == before


def test_what_does_not_fit_into_the_start_is_migrated_later(tmp_path):
    clock = ManualClock()
    clock.monotonic = itertools.count(step=migration.RUN_SECONDS / 2.5).__next__
    with opened(old_cache(tmp_path), clock) as cache:
        assert cache.trees.has(WAITING)
        assert modes(tmp_path) == {stat.S_IFREG | 0o444, stat.S_IFDIR | 0o555}
        for _ in range(10):
            cache.migration.run()
    assert_migrated(tmp_path)


def test_a_tree_with_very_many_files_gets_its_modes_at_its_first_check(tmp_path, monkeypatch):
    monkeypatch.setattr(migration, "MOST_FILES", 1)
    with opened(old_cache(tmp_path)) as cache:
        assert modes(tmp_path, hex_of(IMPORTED)) == {stat.S_IFREG | 0o444, stat.S_IFDIR | 0o555}
        assert_mounts(cache, IMPORTED, MODELS["import"])
    assert modes(tmp_path, hex_of(IMPORTED)) == {stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755}


def test_the_folders_and_files_that_pods_have_mounted_stay_the_same(tmp_path):
    paths = [*old_cache(tmp_path).glob("published/*/tree/**")]
    before = [(path.stat().st_ino, path.stat().st_mtime_ns) for path in paths]
    with opened(tmp_path):
        assert [(path.stat().st_ino, path.stat().st_mtime_ns) for path in paths] == before


def test_a_file_that_changed_before_the_migration_is_still_noticed(tmp_path, monkeypatch):
    """Only the time of the old marker's file shows the change, and the migration replaces that."""
    monkeypatch.setattr(first_check, "AT_RISK_BYTES", 0)
    folder = old_cache(tmp_path) / "published" / hex_of(IMPORTED)
    for path in folder.rglob("*"):
        os.utime(path, (1, 1))
    (folder / "tree/config.json").chmod(0o644)
    (folder / "tree/config.json").write_bytes(b"[]")
    with opened(tmp_path):
        pass
    with opened(tmp_path) as cache, cache.trees.hold(IMPORTED) as tree:
        assert tree is None


def test_verify_and_export_read_a_cache_that_is_not_migrated(tmp_path, capsys):
    cache = old_cache(tmp_path / "cache")
    before = looks(cache)
    assert main(["verify", "--cache-root", str(cache)]) == 0
    assert "2 trees, 4 files" in capsys.readouterr().out
    assert main(["export", "--cache-root", str(cache), str(tmp_path / "export")]) == 0
    assert read_files(tmp_path / "export" / hex_of(IMPORTED) / "tree") == MODELS["import"]
    assert looks(cache) == before


@pytest.mark.parametrize("version", ["0.1.0", "0.3.0"])
def test_a_starting_plugin_publishes_a_waiting_import(node, version):
    unpack(node.cache, version)
    node.add_artifact()
    node.start()
    assert node.publish(WAITING) == ("OK", "")
    assert read_files(node.tree(WAITING)) == FILES
    assert node.hub.fetched == []
    assert stored_marker(node.cache, WAITING)["audience"]["scope"] == "Everyone"


def test_a_waiting_import_of_a_published_model_leaves_that_copy_and_its_own_flag(tmp_path):
    """The import stays until the flag is on the disk."""
    unpack(tmp_path)
    publish_as_first_builds(tmp_path, FILES, attempt=1, source="Hub")
    obstacle = tmp_path / "published" / hex_of(WAITING) / "marker.tmp"
    obstacle.mkdir()
    with opened(tmp_path):
        obstacle.rmdir()
    with opened(tmp_path):
        marker = stored_marker(tmp_path, WAITING)
    assert (marker["source"], marker["audience"]["scope"]) == ("Hub", "Everyone")
    assert not [*tmp_path.glob("imported/*")]


def test_what_an_earlier_release_writes_after_a_rollback_is_migrated_too(tmp_path):
    with opened(old_cache(tmp_path)):
        shutil.rmtree(tmp_path / "published" / hex_of(WAITING))
    unpack(tmp_path)
    with opened(tmp_path):
        pass
    assert_migrated(tmp_path)
