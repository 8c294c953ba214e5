"""A full, broken or read-only disk: the plugin reports why, loses nothing and recovers."""

import errno
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from gpustack_delivery.errors import AttemptError, FailureReason, HostError
from spec_tests.waiting import eventually
from tests.unit.node.harness import FILES, NodeHarness, read_files
from tests.unit.node.mount_namespace import run_in_mount_namespace
from tests.unit.store.ingesting import Folder


@pytest.mark.parametrize(
    ("place", "number", "reason"),
    [
        ("published", errno.ENOSPC, "InsufficientCapacity"),
        ("published", errno.EIO, "SourceUnavailable"),
        ("marker", errno.EDQUOT, "InsufficientCapacity"),
        ("manifest.json", errno.EIO, "SourceUnavailable"),
    ],
)
def test_a_rename_that_fails_publishes_nothing_and_keeps_the_partial(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch, place: str, number: int, reason: str
) -> None:
    """The rename of the tree, its marker or its listing fails; the next attempt publishes."""
    digest = node.add_artifact()
    name = digest.removeprefix("sha256:")
    node.start()

    def failing(call: Callable[..., None]) -> Callable[..., None]:
        def moved(source: Path, target: Path) -> None:
            if place in (Path(target).name, Path(target).parent.name):
                raise OSError(number, os.strerror(number))
            call(source, target)

        return moved

    with monkeypatch.context() as broken:
        broken.setattr(os, "rename", failing(os.rename))
        broken.setattr(os, "replace", failing(os.replace))
        eventually(lambda: reason in node.publish(digest)[1], "the failure")
        assert list((node.cache / "published").iterdir()) == []
        (partial,) = (node.cache / "partial" / name).iterdir()
        assert set(filter(None, FILES.values())) <= set(read_files(partial).values())
    node.clock.advance(61)
    node.mount(digest)
    assert not partial.exists()


def test_a_publication_that_cannot_be_synced_is_a_partial_again(node: NodeHarness) -> None:
    digest = node.add_artifact()
    name = digest.removeprefix("sha256:")
    node.start()

    def sync(path: Path) -> bool:
        if path.name == "published" and (path / name).exists():
            raise HostError("sync failed") from OSError(errno.EIO, "failed")
        return False

    node.disk.fail_sync = sync
    eventually(lambda: "SourceUnavailable" in node.publish(digest)[1], "the failure")
    assert list((node.cache / "published").iterdir()) == []
    (partial,) = (node.cache / "partial" / name).iterdir()
    assert (partial / "tree" / "weights").exists()
    node.disk.fail_sync = lambda path: False
    node.clock.advance(61)
    node.mount(digest)
    assert not partial.exists()


def test_an_unwritable_outcome_is_kept_in_memory(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """If an attempt's failure cannot be saved, that is logged and its backoff still applies."""
    digest = node.add_artifact()
    node.start()

    def fail(_: object) -> None:
        node.disk.fail_sync = lambda path: "digests" in path.parts
        raise AttemptError(FailureReason.SOURCE_UNAVAILABLE, "HTTP 503")

    node.hub.before_read = fail  # type: ignore[assignment]
    eventually(lambda: node.publish(digest)[0] == "UNAVAILABLE", "the failure")
    assert "outcome not recorded" in caplog.text


def test_an_unwritable_record_ends_the_attempt_with_its_reason(node: NodeHarness) -> None:
    """No hub is called; the mount call and the status give the reason, and the plugin recovers."""
    digest = node.add_artifact()
    node.start()
    node.disk.fail_sync = lambda path: "digests" in path.parts
    assert node.publish(digest)[0] == "ABORTED"
    eventually(lambda: "the node's disk failed: EIO" in node.publish(digest)[1], "the failure")
    eventually(lambda: node.model(digest).get("reason") == "SourceUnavailable", "the report")
    assert not node.hub.listed
    node.disk.fail_sync = lambda path: False
    node.clock.advance(61)
    node.mount(digest)


def test_an_unremovable_reference_blocks_no_unmount(node: NodeHarness) -> None:
    """The unmount succeeds, and the status drops the reference."""
    digest = node.start_with_mount()
    eventually(lambda: node.model(digest).get("referenced"), "the reference")
    node.disk.fail_sync = lambda path: "refs" in path.parts
    assert node.unpublish() == ("OK", "")
    assert node.mounts.mounts == []
    eventually(lambda: not node.model(digest).get("referenced"), "the updated status")


@pytest.mark.parametrize("place", ["partial", "refs", "digests"])
def test_an_unreadable_folder_is_reported_with_its_error(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, place: str
) -> None:
    """If a cache folder cannot be listed at startup, Ready shows the error until it can be.

    An unreadable `partial` folder also stops garbage collection.
    """
    digest = node.start_with_mount()
    scandir = os.scandir

    def failing(path: Any) -> Any:
        if str(path).endswith(f"/{place}"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return scandir(path)

    with monkeypatch.context() as broken:
        broken.setattr(os, "scandir", failing)
        skipped = node.collect().skipped
        expected = "the filesystem failed" if place == "partial" else None
        assert skipped == expected
        node.stop()
        node.start(wait=False)
        expected = "cannot be read: Input/output error" if place == "partial" else "(EIO)"
        eventually(lambda: expected in node.condition("Ready").get("message", ""), "the report")
    node.advance_until(node.is_ready, "the cache")
    assert node.publish(digest, "u2") == ("OK", "")
    assert "failed with an internal error" not in caplog.text


def test_an_unwritable_last_use_blocks_no_mount(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    digest = node.start_with_mount()
    node.wait_for_attempts()
    node.disk.fail_sync = lambda path: "digests" in path.parts
    assert node.publish(digest, "u2") == ("OK", "")
    node.advance_until(lambda: f"last use of {digest} not recorded" in caplog.text, "the log")


def test_a_filesystem_that_cannot_be_measured_collects_nothing(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """Mounts still work, and reports resume when statfs does."""
    digest = node.start_with_mount()
    eventually(lambda: node.model(digest).get("referenced"))
    node.disk.fail_usage = True
    assert node.publish(digest, "u2") == ("OK", "")
    node.advance_until(lambda: "report failed" in caplog.text)
    assert node.collect().skipped == "the filesystem failed"
    node.disk.fail_usage = False
    assert node.unpublish("u1") == ("OK", "")
    assert node.unpublish("u2") == ("OK", "")
    node.advance_until(lambda: not node.model(digest).get("referenced"))


_ON_A_READ_ONLY_CACHE = """
import subprocess
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness

def mount(*words):
    subprocess.run(["mount", *words, node.cache], check=True)

def wait_for_error(digest, words, *pod, **kwargs):
    eventually(lambda: words in node.publish(digest, *pod, **kwargs)[1], words)

node = NodeHarness()
node.configure()
node.cache.mkdir()
mount("-t", "tmpfs", "none")
digest = node.add_artifact()
other = node.add_artifact("other", repository="org/o", files={"a": b"other"})
node.start()
node.mount(digest)
node.mount(digest, "gone")
node.stop()
node.mounts.unmount(node.target("gone"))
(node.cache / "ledger" / "refs" / "a.json.tmp").touch()
(node.cache / "partial" / ("f" * 64) / "1").mkdir(parents=True)
(node.cache / "trash" / "old").mkdir()
mount("-o", "remount,ro")
node.start()
assert node.publish(digest) == ("OK", "")
wait_for_error(digest, "Read-only file system", "u2")
assert node.metric('gpustack_model_manager_mounts_total{result="failed"}') > 0
wait_for_error(other, "the node's disk failed: EROFS", "u3", name="other")
assert node.unpublish() == ("OK", "")
eventually(lambda: not node.model(digest).get("referenced"))
mount("-o", "remount,rw")
node.clock.advance(61)
node.mount(other, "u3", name="other")
node.restart()
assert [mount.target for mount in node.mounts.mounts] == [node.target("u3")]
assert len(node.reference_files()) == 1
assert list((node.cache / "trash").iterdir()) == []
node.stop()
subprocess.run(["umount", node.cache], check=True)
node.close()
"""


@pytest.mark.needs("kernel-mounts")
def test_a_cache_that_became_read_only_is_served() -> None:
    run_in_mount_namespace(_ON_A_READ_ONLY_CACHE)


@pytest.mark.parametrize("change", ["a publication", "a removal"])
def test_a_cache_hit_waits_for_no_sync(node: NodeHarness, change: str) -> None:
    """A cached model mounts while the fsync for adding or removing another model hangs."""
    digest = node.start_with_mount()
    trees = node.plugin._cache.trees
    other = node.add_artifact("other", repository="org/other", files={"f": b"other"})
    if change == "a removal":
        node.mount(other, "u2", name="other")
        node.unpublish("u2")
    syncing = threading.Event()
    go_on = threading.Event()

    def hang(path: Path) -> bool:
        if path.name == "published":
            syncing.set()
            go_on.wait(60)
        return False

    node.disk.fail_sync = hang
    with ThreadPoolExecutor(1) as pool:
        if change == "a removal":
            pool.submit(trees.remove, other, in_use=lambda _: False)
        else:
            node.publish(other, "u2", name="other")
        try:
            assert syncing.wait(20)
            assert node.publish(digest, "u3") == ("OK", "")
        finally:
            go_on.set()


@pytest.mark.parametrize("stated", [0, -1])
def test_a_filesystem_that_states_no_longest_name_takes_files(tmp_path, monkeypatch, stated):
    monkeypatch.setattr(os, "pathconf", lambda *_: stated)
    assert Folder(tmp_path / "1", FILES).complete() == FILES
