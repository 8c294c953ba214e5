"""Damaged files in the cache: the plugin recovers and never mounts wrong content."""

import json
import os
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import EVENTS
from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.ports import ListSelection
from gpustack_delivery.store.checks import comparing
from gpustack_delivery.store.checks.judging import Judgement
from gpustack_delivery.store.checks.tree_check import TreeCheck
from gpustack_delivery.store.files import read_record, write_record
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.ledger import waiting_volumes
from gpustack_delivery.store.ledger.digests import DigestRecord, DigestRecords
from spec_tests.waiting import eventually
from tests.unit.fakes import FakeDisk
from tests.unit.node.harness import FILES, NodeHarness, read_files
from tests.unit.store.ingesting import HASHING, Folder

NESTED = "[" * 100_000
GARBAGE = [
    "",
    "{",
    "[]",
    "null",
    NESTED,
    '{"a":' * 3 + "1}",
    '{"lastAttempt": 1e300}',
    '{"lastAttempt": -1}',
    '{"lastAttempt": null}',
    '{"lastAttempt": {}}',
    '{"failures": []}',
    '{"retryTime": 5}',
    '{"hex": 3, "targetPath": []}',
]


def test_a_malformed_digest_record_is_ignored(tmp_path: Path) -> None:
    """One invalid field discards the record; a valid record beside it is read."""
    root = CacheRoot(tmp_path, FakeDisk())
    disk = FakeDisk()
    root.digests.mkdir(parents=True)
    for number, text in enumerate([*GARBAGE, '{"lastAttempt": 7}']):
        (root.digests / f"{number:064}.json").write_text(text)
    records = DigestRecords(root, disk)
    records.load()
    read = [records.get(f"sha256:{number:064}") for number in range(len(GARBAGE) + 1)]
    assert read == [DigestRecord()] * len(GARBAGE) + [DigestRecord(last_attempt=7)]


DAMAGE: dict[str, Callable[[Path, Path], object]] = {
    "garbage": lambda path, _: path.write_text(NESTED),
    "symlink": lambda path, original: path.symlink_to(original),
    "FIFO": lambda path, _: os.mkfifo(path),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("record", ["digests/*", "refs/*", "marker", "manifest.json"])
def test_a_damaged_record_blocks_no_mount(node: NodeHarness, record: str, damage: str) -> None:
    """After a restart the old mount stays, and a new one has the right content."""
    digest = node.start_with_mount()
    node.wait_for_attempts()
    node.stop()
    (path,) = node.cache.rglob(record)
    DAMAGE[damage](path, path.rename(node.root / "original"))
    node.start()
    node.mount(digest, "u2")
    assert read_files(node.tree(digest)) == FILES
    assert len(node.mounts.mounts) == len(node.reference_files()) == 2


@pytest.mark.parametrize("record", [{}, {"hex": "0", "targetPath": "/a"}])
def test_a_record_with_wrong_fields_is_ignored(node: NodeHarness, record: dict[str, str]) -> None:
    digest = node.start_with_mount()
    node.stop()
    root = CacheRoot(node.cache, node.disk)
    for folder in (node.cache / "ledger/refs", root.digests, root.waiting):
        (folder / "other.json").write_text(json.dumps(record))
    node.start()
    assert node.plugin._cache.references.digests() == {digest}
    assert not (root.waiting / "other.json").exists()


@pytest.mark.parametrize("where", ["refs", "digests"])
def test_a_folder_with_a_records_name_is_ignored(node: NodeHarness, where: str) -> None:
    digest = node.start_with_mount()
    node.stop()
    (node.cache / "ledger" / where / ("0" * 64 + ".json")).mkdir()
    node.start()
    node.mount(digest, "u2")


@pytest.mark.parametrize("check", ["of the records", "of the files"])
def test_a_symlink_in_place_of_the_top_folder_is_damage(node: NodeHarness, check: str) -> None:
    """A mount would follow the symlink, although the files behind it may be right for now."""
    digest = node.start_with_mount()
    tree = node.tree(digest)
    trees = node.plugin._cache.trees
    manifest = trees.manifest(digest)
    marker = trees.marker(digest)
    node.stop()
    tree.symlink_to(tree.rename(node.root / "elsewhere"))
    if check == "of the records":
        assert (
            "another type" in TreeCheck(tree.parent, marker, lambda: None, HASHING).records().reason
        )
    else:
        assert "another type" in comparing.compare_folder(tree, manifest).reason


def test_a_download_whose_modes_are_lost_is_not_published(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A download fails if the filesystem does not preserve file modes.

    Otherwise every mount would find the model damaged, and download it again.
    """
    node.start()
    cache = node.plugin._cache
    folder = Folder(node.root / "download", FILES)
    folder.path.mkdir()
    with folder.open() as ingest:
        sealed = folder.finish(ingest)
    (sealed.directory / "tree/config.json").chmod(0o777)
    monkeypatch.setattr(comparing, "set_mode", lambda *_: None)
    with pytest.raises(HostError, match="does not preserve file modes"):
        cache.trees.publish(sealed)
    assert not node.tree(folder.manifest.digest).exists()


def test_a_late_check_does_not_overwrite_a_newer_marker(node: NodeHarness) -> None:
    """An integrity check's result is dropped if the model's `marker` file changed meanwhile.

    The newer file may describe a replacement copy, or allow other namespaces.
    """
    digest = node.start_with_mount()
    trees = node.plugin._cache.trees
    current = trees.marker(digest)
    trees.record_check(replace(current), replace(current, published_at=1))
    assert trees.marker(digest) is current


def test_only_the_latest_failed_volumes_are_remembered(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record of failed mounts has a size limit, and forgets the oldest failure first.

    kubelet never unpublishes a failed volume, so only this limit bounds the memory.
    """
    monkeypatch.setattr(waiting_volumes, "_REMEMBERED_FAILURES", 2)
    volumes = waiting_volumes.WaitingVolumes(CacheRoot(node.cache, node.disk), node.disk)
    for target in "abac":
        volumes.mark_failed(target, node.clock)
    assert [target for target in "abc" if volumes.last_failed_at(target) is None] == ["b"]


def test_temporary_records_are_removed_at_the_start(node: NodeHarness) -> None:
    """A crash's `.tmp` file would stay forever if its mount path or digest is never used again."""
    node.start()
    node.stop()
    ledger = node.cache / "ledger"
    temporary = [ledger / "refs" / "a.json.tmp", ledger / "digests" / "b.json.tmp"]
    for path in temporary:
        path.write_text("{")
    node.start()
    assert not any(path.exists() for path in temporary)


@pytest.mark.parametrize("what", ["a symlink", "a dangling symlink", "a hard link", "a FIFO"])
def test_a_special_file_at_a_records_path_is_replaced(tmp_path: Path, what: str) -> None:
    """Writing a record follows no link and blocks on no FIFO at its temporary path."""
    outside = tmp_path / "outside"
    outside.write_text("precious")
    temporary = tmp_path / "r.json.tmp"
    plant: dict[str, Callable[[], None]] = {
        "a symlink": lambda: temporary.symlink_to(outside),
        "a dangling symlink": lambda: temporary.symlink_to(tmp_path / "nothing"),
        "a hard link": lambda: temporary.hardlink_to(outside),
        "a FIFO": lambda: os.mkfifo(temporary),
    }
    plant[what]()
    write_record(tmp_path / "r.json", {"a": 1}, FakeDisk())
    assert read_record(tmp_path / "r.json") == {"a": 1}
    assert outside.read_text() == "precious"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["outside", "r.json"]


def test_a_retry_time_in_the_far_future_is_ignored(node: NodeHarness) -> None:
    """A clock that was set back, or a damaged record, blocks no digest."""
    digest = node.add_artifact()
    node.start()
    node.stop()
    record = {"reason": "SourceUnavailable", "failures": 1, "retryTime": "2190-01-01T00:00:00Z"}
    name = digest.removeprefix("sha256:") + ".json"
    (node.cache / "ledger" / "digests" / name).write_text(json.dumps(record))
    node.start()
    node.mount(digest)


@pytest.mark.parametrize("content", [b"", b"gpustack-model-store v1", b"\xff" * 100, None])
def test_a_damaged_layout_file_is_refused_untouched(
    node: NodeHarness, content: bytes | None
) -> None:
    """A root without a valid layout file is not treated as empty."""
    node.start_with_mount()
    node.stop()
    layout = node.cache / "layout"
    layout.unlink()
    if content is not None:
        layout.write_bytes(content)
    before = sorted(node.cache.rglob("*"))
    with pytest.raises(ConfigurationError, match="left untouched"):
        node.start()
    assert sorted(node.cache.rglob("*")) == before


def test_only_one_of_two_concurrent_first_starts_gets_the_root(tmp_path: Path) -> None:
    """While one plugin initializes a new cache folder, a second one finds it locked."""
    disk = FakeDisk()
    syncing = threading.Event()
    resume = threading.Event()

    def slow(path: Path) -> bool:
        syncing.set()
        return not resume.wait(20)

    disk.fail_sync = slow
    first = CacheRoot(tmp_path / "c", disk)
    second = CacheRoot(tmp_path / "c", FakeDisk())
    opening = threading.Thread(target=first.open)
    opening.start()
    assert syncing.wait(20)
    try:
        with pytest.raises(ConfigurationError, match="in use"):
            second.open()
    finally:
        resume.set()
        opening.join()
        first.close()
        second.close()


def test_the_cache_layout_is_synced(node: NodeHarness) -> None:
    """A power cut would lose published trees if the cache's own folders were not fsynced."""
    node.start()
    assert {node.cache, node.cache / "ledger"} <= set(node.disk.synced)


def test_a_slow_check_does_not_remove_the_replacement_tree(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two mounts find the same damage, and the tree is replaced before the slower one acts."""
    digest = node.start_with_mount()
    trees = node.plugin._cache.trees
    checked = threading.Event()
    resume = threading.Event()
    damage = TreeCheck.files

    def slow(self: TreeCheck) -> Judgement:
        found = damage(self)
        checked.set()
        resume.wait(20)
        return found

    (node.tree(digest) / "config.json").unlink()
    monkeypatch.setattr(TreeCheck, "files", slow)
    seen: list[Path | None] = []

    def hold() -> None:
        with trees.hold(digest) as tree:
            seen.append(tree)

    late = threading.Thread(target=hold)
    late.start()
    assert checked.wait(20)
    monkeypatch.setattr(TreeCheck, "files", damage)
    node.clock.advance(1)
    node.mount(digest, "u2")
    resume.set()
    late.join()
    assert seen == [None]
    assert trees.has(digest)
    assert node.tree(digest).is_dir()


def test_a_pod_that_mounts_a_damaged_tree_is_told(node: NodeHarness) -> None:
    digest = node.start_with_mount()
    (node.tree(digest) / "config.json").write_bytes(b"")
    node.mount(digest, "u2")

    def told() -> list[str]:
        events = node.kube.list_page(ListSelection(EVENTS), "").items
        return [e["involvedObject"]["name"] for e in events if e["reason"] == "ModelDamaged"]

    assert eventually(told) == ["u1"]
