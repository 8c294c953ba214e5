"""Trees share equal files by reflink, hard link or copy, without changing what a Pod reads."""

import errno
import os
import shutil
import stat
import sys
import traceback
from dataclasses import replace
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.errors import HostError
from gpustack_delivery.host import kernel
from gpustack_delivery.store import ingest, sharing
from gpustack_delivery.store.files import walk
from tests.unit.node.harness import NodeHarness, read_files
from tests.unit.node.mount_namespace import run_in_mount_namespace
from tests.unit.store.ingesting import noise

WEIGHTS = noise(20_000)
PLAIN = {"data": WEIGHTS, "name": b"1"}
ONNX = PLAIN | {"onnx/model.onnx": b"graph"}


def add(node: NodeHarness, name: str, files: dict[str, bytes], layout: str = "") -> Path:
    """Create an artifact of these files and mount it for a new Pod; return the files' folder."""
    digest = node.add_artifact(name, repository=f"org/{name}", files=files)
    node.mount(digest, name, name=name, layout=layout)
    (mount,) = node.mounts.at(node.target(name))
    if layout:
        return next(Path(mount.root).glob("*/snapshots/*"))
    return Path(mount.root)


def looks(folder: Path) -> set[tuple[int, int]]:
    """Return the link counts and modes of the files below a folder."""
    files = (found.stat() for found in walk(folder) if found.is_file())
    return {(info.st_nlink, stat.S_IMODE(info.st_mode)) for info in files}


def refuse(*_: object, **__: object) -> None:
    """Raise EPERM, as a filesystem without hard links or reflinks does."""
    raise OSError(errno.EPERM, os.strerror(errno.EPERM))


@pytest.fixture
def started(node: NodeHarness, monkeypatch: pytest.MonkeyPatch) -> NodeHarness:
    """Return a running node whose filesystem has no reflinks."""
    monkeypatch.setattr(kernel, "reflink", refuse)
    node.start()
    return node


@pytest.mark.parametrize(
    ("first", "second", "links"), [(ONNX, PLAIN, True), (PLAIN, ONNX, True), (PLAIN, PLAIN, False)]
)
def test_what_cannot_be_linked_is_copied(
    started: NodeHarness,
    monkeypatch: pytest.MonkeyPatch,
    first: dict[str, bytes],
    second: dict[str, bytes],
    *,
    links: bool,
) -> None:
    """Hard links are ruled out if either tree is an ONNX model, or if the filesystem has none."""
    if not links:
        monkeypatch.setattr(os, "link", refuse)
    old = add(started, "old", first)
    started.hub.fetched.clear()
    new = add(started, "new", second | {"name": b"2"})
    assert looks(old) == looks(new) == {(1, 0o644)}
    assert (new / "data").read_bytes() == WEIGHTS
    assert "data" not in started.hub.fetched


@pytest.mark.parametrize(("files", "links"), [(ONNX, True), (PLAIN, False)])
def test_a_view_that_cannot_be_linked_is_copied_counted_and_verified(
    started: NodeHarness, monkeypatch: pytest.MonkeyPatch, files: dict[str, bytes], *, links: bool
) -> None:
    if not links:
        monkeypatch.setattr(os, "link", refuse)
    tree = add(started, "plain", files)
    trees = started.plugin._cache.trees
    before = trees.stored_bytes()
    view = add(started, "by-name", files, "HuggingFaceCache")
    assert looks(tree) == looks(view) == {(1, 0o644)}
    assert read_files(view) == files
    assert trees.stored_bytes() == before + len(WEIGHTS)
    (view / "data").write_bytes(WEIGHTS[::-1])
    assert main(["verify", "--cache-root", str(started.cache)]) == 1


@pytest.mark.parametrize("lack", ["room", "a sync"])
def test_a_view_that_fails_leaves_nothing(started: NodeHarness, lack: str) -> None:
    tree = add(started, "qwen", ONNX)
    digest = f"sha256:{tree.parent.name}"
    if lack == "room":
        started.disk.used_bytes = started.disk.total_bytes
    else:
        started.disk.fail_sync = lambda path: "views" in path.parts
    for _ in range(2):
        code, message = started.publish(digest, "u2", layout="HuggingFaceCache")
        assert code != "OK"
    expected = "do not fit" if lack == "room" else "disk failed: EIO"
    assert expected in message
    assert not list(tree.parent.glob("views/*"))
    started.disk.used_bytes = 0
    started.disk.fail_sync = lambda _: False
    started.mount(digest, "u2", layout="HuggingFaceCache")


def test_a_write_protected_tree_shares_its_files_but_not_their_mode(started: NodeHarness) -> None:
    """A read-only file would break programs that copy a model's code together with its mode."""
    files = PLAIN | {"code/model.py": noise(5000, 1)}
    old = add(started, "old", files)
    for path in (old, *old.rglob("*")):
        mode = 0o555 if path.is_dir() else 0o444
        path.chmod(mode)
    new = add(started, "new", files | {"name": b"2"})
    assert looks(new / "code") == {(2, 0o644)}
    assert (new / "data").samefile(old / "data")
    assert main(["verify", "--cache-root", str(started.cache)]) == 0


def test_a_deep_tree_works_in_every_command(
    started: NodeHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    """The tree is deeper than Python's recursion limit."""
    path = "twelve-bytes/" * 265 + "f"
    other = NodeHarness()
    medium = started.root / "medium"
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(len(traceback.extract_stack()) + 200)  # 1,000 folders would be slow
    try:
        view = add(started, "deep", {path: WEIGHTS}, "HuggingFaceCache")
        assert (view / path).read_bytes() == WEIGHTS
        other.start(wait=False)
        other.stop()
        for node, command, *arguments in (
            (started, "verify"),
            (started, "gc", "--dry-run", "--high=90", "--low=80"),
            (started, "export", medium),
            (other, "import", medium),
        ):
            assert main([command, f"--cache-root={node.cache}", *map(str, arguments)]) == 0
        assert ": imported" in capsys.readouterr().out
    finally:
        sys.setrecursionlimit(limit)
        other.close()


def test_a_tree_that_was_measured_while_it_was_gone_is_measured_again(started):
    """A tree that is collected during a status report must not count as empty when it returns."""
    add(started, "old", PLAIN)
    started.wait_for_attempts()
    started.unpublish("old")
    trees = started.plugin._cache.trees
    (marker,) = trees.markers()
    assert trees.remove(marker.digest, in_use=lambda _: False)
    trees._sizes.total_bytes([marker])
    started.mount(marker.digest, name="old")
    assert trees.stored_bytes() == marker.size_bytes


def test_a_tree_that_changed_while_it_was_measured_is_measured_again(started, monkeypatch):
    add(started, "old", PLAIN)
    (marker,) = started.plugin._cache.trees.markers()
    started.stop()
    sizes = sharing.TreeSizes(started.cache / "published")
    measure = Mock(wraps=sharing.used_space)
    monkeypatch.setattr(sharing, "used_space", measure)
    measure.side_effect = lambda _: sizes.changed(marker.digest) or DEFAULT
    sizes.total_bytes([marker])
    measure.side_effect = None
    assert sizes.total_bytes([marker]) == sizes.total_bytes([marker]) == marker.size_bytes
    assert measure.call_count == 2


def test_a_tree_is_discarded_although_a_check_has_updated_its_marker(started):
    path = add(started, "old", PLAIN) / "data"
    trees = started.plugin._cache.trees
    started.wait_for_attempts()
    started.plugin._reporter.stop()
    (marker,) = trees.markers()
    entry = trees.manifest(marker.digest).by_path["data"]
    trees.record_check(marker, replace(marker, sealed_ns=marker.sealed_ns + 1))
    assert trees.checker.check_file(marker, path, entry, lambda _: None)
    path.write_bytes(WEIGHTS[::-1])
    assert not trees.checker.check_file(marker, path, entry, lambda _: None)
    assert not trees.has(marker.digest)


def test_all_trees_that_share_a_damaged_file_are_discarded_despite_a_disk_error(
    started, monkeypatch
):
    add(started, "old", PLAIN)
    add(started, "new", PLAIN | {"name": b"2"})
    started.wait_for_attempts()
    started.plugin._reporter.stop()
    trees = started.plugin._cache.trees
    _, marker = trees.markers()
    entry = trees.manifest(marker.digest).by_path["data"]
    monkeypatch.setattr(trees, "_sync", refuse)
    with pytest.raises(HostError):
        trees.discard_damaged(marker, "a file is wrong", entry)
    assert not trees.markers()


@pytest.mark.parametrize("finder", ["a check", "a download", "a copy"])
def test_damage_in_a_replaced_tree_does_not_discard_its_replacement(started, monkeypatch, finder):
    """A late report of damage does not discard a copy of the model that was downloaded since."""
    path = add(started, "old", PLAIN) / "data"
    trees = started.plugin._cache.trees
    started.wait_for_attempts()
    started.plugin._reporter.stop()
    (marker,) = trees.markers()
    owner = ingest
    name = "compare"
    if finder == "a check":
        owner = trees
        name = "discard_damaged"
    if finder == "a copy":
        monkeypatch.setattr(ingest, "share", lambda *_, **__: False)
        owner = ingest.Ingest
        name = "copy"
    original = getattr(owner, name)

    def after_replacement(*args, **options):
        monkeypatch.setattr(owner, name, original)
        path.write_bytes(WEIGHTS[::-1])
        trees.discard_damaged(marker, "a file is wrong")
        started.mount(marker.digest, "u2", name="old")
        return original(*args, **options)

    monkeypatch.setattr(owner, name, after_replacement)
    if finder == "a check":
        path.write_bytes(WEIGHTS[::-1])
        trees.checker.check_file(marker, path, trees.manifest(marker.digest).by_path["data"], bool)
    else:
        add(started, "new", PLAIN | {"name": b"2"})
    assert trees.marker(marker.digest) not in (None, marker)
    assert path.read_bytes() == WEIGHTS


def test_a_reflink_gets_its_own_mode_and_is_synced(started, monkeypatch):
    """An unsynced reflink could be empty after a power cut. The test fakes it with a copy."""
    add(started, "first", PLAIN)
    monkeypatch.setattr(kernel, "reflink", lambda old, new: os.sendfile(new, old, 0, len(WEIGHTS)))
    view = add(started, "second", PLAIN, "HuggingFaceCache")
    assert read_files(view) == PLAIN
    assert looks(view) == {(1, 0o644)}
    assert {path.name for path in started.disk.synced if "snapshots" in path.parts} == set(PLAIN)


def test_a_separate_copy_of_a_damaged_file_is_not_discarded(started):
    """Discarding a damaged model spares another whose copy of the file is not a hard link."""
    plain = add(started, "plain", PLAIN)
    onnx = add(started, "onnx", ONNX)
    trees = started.plugin._cache.trees
    digest = f"sha256:{plain.parent.name}"
    trees.discard_damaged(trees.marker(digest), "wrong", trees.manifest(digest).by_path["data"])
    assert not plain.exists()
    assert onnx.exists()


def share_by_reflinks(node: NodeHarness) -> None:
    """Check that two trees and a Hugging Face cache layout share their blocks by reflinks.

    The node's cache must be on XFS.
    """
    files = ONNX | {"data": noise(4 << 20)}
    node.configure()
    node.start()
    old = add(node, "old", files)
    used = shutil.disk_usage(node.cache).used
    new = add(node, "new", files | {"name": b"2"})
    view = add(node, "by-name", files, "HuggingFaceCache")
    assert looks(old) == looks(new) == looks(view) == {(1, 0o644)}
    assert read_files(view) == files
    assert (new / "data").read_bytes() == files["data"]
    assert shutil.disk_usage(node.cache).used - used < 1 << 20
    assert node.plugin._cache.trees.stored_bytes() == (4 << 20) + 2 * len(b"1graph")


_ON_XFS = """
import subprocess
from tests.unit.store.test_sharing import NodeHarness, share_by_reflinks

node = NodeHarness()
image = node.root / "image"
node.cache.mkdir()
try:
    subprocess.run(["mkfs.xfs", "-q", "-d", f"file,name={image},size=320m"], check=True)
    subprocess.run(["mount", "-o", "loop", image, node.cache], check=True)
    share_by_reflinks(node)
finally:
    node.stop()
    subprocess.run(["umount", node.cache])
    node.close()
"""


@pytest.mark.needs("kernel-mounts", "xfs")
def test_reflinks_on_xfs_take_no_space_and_change_no_link_count() -> None:
    run_in_mount_namespace(_ON_XFS)
