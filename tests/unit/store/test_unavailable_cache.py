"""An unavailable cache filesystem: unmounts work, the rest waits, and it is logged once."""

import errno
import io
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from gpustack_delivery.csi_wire import csi_pb2
from gpustack_delivery.errors import DeliveryError, HostError
from gpustack_delivery.store.layout import CacheRoot
from spec_tests.waiting import eventually
from tests.unit.fakes import FakeDisk
from tests.unit.node.harness import NodeHarness
from tests.unit.node.mount_namespace import run_in_mount_namespace

_CALLS = ("open", "stat", "lstat", "statvfs", "scandir", "mkdir", "rename", "replace", "unlink")


@contextmanager
def failing_filesystem(node: NodeHarness, number: int) -> Iterator[list[str]]:
    """Fail file operations below the cache with errno `number`; yield a list of failed calls."""
    tried: list[str] = []

    def refuse(name: str, path: object) -> None:
        if isinstance(path, str | Path) and Path(path).is_relative_to(node.cache):
            tried.append(name)
            raise OSError(number, os.strerror(number), str(path))

    def failing(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def called(path: Any = ".", *args: Any, **kwargs: Any) -> Any:
            refuse(name, path)
            return call(path, *args, **kwargs)

        return called

    def disk_call(path: Path) -> Any:
        try:
            refuse("disk", path)
        except OSError as error:
            raise HostError("the disk failed") from error

    with pytest.MonkeyPatch.context() as patch:
        for name in _CALLS:
            patch.setattr(os, name, failing(name, getattr(os, name)))
        patch.setattr(io, "open", failing("io.open", io.open))
        for name in ("usage", "sync_file", "sync_directory"):
            patch.setattr(node.disk, name, disk_call)
        yield tried


def logged_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the messages logged as errors."""
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.ERROR]


@pytest.mark.parametrize(
    "number", [errno.EIO, errno.ENODEV, errno.ESTALE, errno.ENOTCONN, errno.ECONNABORTED]
)
def test_a_plugin_unmounts_without_its_cache_and_opens_it_when_it_is_back(
    node: NodeHarness, caplog: pytest.LogCaptureFixture, number: int
) -> None:
    """Mounts fail with the reason, which is logged once, and nothing is downloaded again."""
    digest = node.start_with_mount()
    node.mount(digest, "u2")
    node.stop()
    listed = len(node.hub.listed)
    expected = f"does not answer ({errno.errorcode[number]})"
    with failing_filesystem(node, number) as tried:
        node.start(wait=False)
        eventually(lambda: node.condition("Ready").get("status") == "False", "the report")
        ready = node.condition("Ready")
        assert ready["reason"] == "InvalidConfiguration"
        assert ready["message"].startswith("nothing new is mounted or downloaded: the filesystem")
        assert expected in ready["message"]
        assert "collection skipped" in ready["message"]
        assert not node.call_empty("/csi.v1.Identity/Probe", csi_pb2.ProbeResponse).ready.value
        eventually(lambda: expected in node.publish(digest, "u3")[1], "the refusal")
        assert node.publish(digest, "u3")[0] == "UNAVAILABLE"
        assert expected.encode() in node.https("/readyz")[1]
        assert node.metric("gpustack_model_manager_capacity_bytes") == 0
        assert node.unpublish() == ("OK", "")
        assert [mount.target for mount in node.mounts.mounts] == [node.target("u2")]
        calls = len(tried)
        node.advance_until(lambda: len(tried) >= calls + 3, "further checks")
        assert len(logged_errors(caplog)) == 1
    node.advance_until(node.is_ready, "the cache")
    node.advance_until(lambda: node.condition("Ready").get("status") == "True", "the report")
    assert node.model(digest)["referenced"]
    assert node.publish(digest, "u3") == ("OK", "")
    assert node.unpublish("u2") == ("OK", "")
    assert len(node.reference_files()) == 1
    assert len(node.hub.listed) == listed
    assert len(logged_errors(caplog)) == 1


def test_a_filesystem_failure_is_not_taken_for_a_damaged_tree(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    digest = node.start_with_mount()
    with failing_filesystem(node, errno.EIO):
        code, message = node.publish(digest, "u2")
        assert code == "INTERNAL"
        assert "does not answer (EIO)" in message
    assert "damaged" not in caplog.text
    assert node.publish(digest, "u2") == ("OK", "")


def test_a_dead_filesystem_has_no_models_until_it_is_back(node: NodeHarness) -> None:
    """While the cache's filesystem fails, the node's status lists no model.

    Prefetches and `wait` must not count a copy that no Pod can mount.
    """
    digest = node.start_with_mount()
    eventually(lambda: node.model(digest).get("referenced"), "the report")
    with failing_filesystem(node, errno.EIO):
        node.clock.advance(300)
        node.advance_until(lambda: node.condition("Ready")["status"] == "False", "the report")
        assert not node.model(digest)
        (event,) = eventually(lambda: node.events("CacheUnavailable"), "the Event")
        assert event["involvedObject"]["name"] == "u1"
    node.advance_until(lambda: node.model(digest).get("referenced"), "the model")
    assert not node.condition("ModelsDamaged")


def test_a_filesystem_that_hangs_is_reported_until_it_answers(node: NodeHarness) -> None:
    digest = node.start_with_mount()
    eventually(lambda: node.model(digest).get("referenced"), "the report")
    answers = threading.Event()
    statvfs = os.statvfs
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "statvfs", lambda path: answers.wait() and statvfs(path))
        try:
            node.clock.advance(270)
            node.advance_until(lambda: node.condition("Ready")["status"] == "False", "the report")
            assert "hangs" in node.condition("Ready")["message"]
            assert not node.model(digest)
            eventually(lambda: node.events("CacheUnavailable"), "the Event")
        finally:
            answers.set()
    node.advance_until(lambda: node.model(digest).get("referenced"), "the model")
    assert node.condition("Ready")["status"] == "True"


def test_slow_work_on_a_filesystem_that_answers_is_no_hang(node: NodeHarness) -> None:
    """The node stays Ready during a garbage collection of minutes, as long as its disk responds."""
    node.start_with_mount()
    eventually(lambda: node.condition("Ready").get("status") == "True", "the report")
    probes = []
    node.plugin._reporter._watchdog._probe = lambda: probes.append(1)
    with node.plugin._collector._lock:
        node.clock.advance(270)
        node.advance_until(lambda: len(probes) > 6, "the probes")
        assert node.condition("Ready")["status"] == "True"


def test_a_plugin_exits_after_ten_minutes_on_a_dead_filesystem(node: NodeHarness) -> None:
    """The plugin stays while a Pod needs it to unmount, as its next container may not start."""
    node.start_with_mount()
    node.plugin._reporter.stop()  # so that the test alone checks
    health = node.plugin._health
    health.check()
    with failing_filesystem(node, errno.EIO):
        node.clock.advance(600)
        health.check()
        assert not node.restarts
    health.check()
    assert node.unpublish() == ("OK", "")
    with failing_filesystem(node, errno.EIO):
        node.clock.advance(599)
        health.check()
        assert not node.restarts
        node.clock.advance(1)
        health.check()
    (reason,) = node.restarts
    assert "does not answer (EIO)" in reason


def test_a_disk_that_fails_only_fsync_is_unavailable(node: NodeHarness) -> None:
    """Reads succeed from the page cache while fsync fails; that counts as unavailable."""
    digest = node.start_with_mount()
    node.stop()
    node.disk.fail_sync = lambda path: path.is_relative_to(node.cache)
    node.start(wait=False)
    eventually(lambda: "(EIO)" in node.publish(digest, "u2")[1], "the refusal")
    assert node.unpublish() == ("OK", "")
    node.disk.fail_sync = lambda path: False
    node.advance_until(node.is_ready, "the cache")
    assert node.publish(digest, "u2") == ("OK", "")
    assert len(node.reference_files()) == 1


@pytest.mark.parametrize("number", [errno.EACCES, errno.ENOTDIR, errno.EPERM])
def test_a_configuration_error_still_fails_the_start(node: NodeHarness, number: int) -> None:
    """A wrong flag or a missing permission does not go away by waiting."""
    node.start()
    node.stop()
    with failing_filesystem(node, number), pytest.raises(DeliveryError, match="cannot be used"):
        node.start()


def test_a_disk_failure_while_markers_are_read_removes_no_tree(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cached models survive a start during which their `marker` files fail with EIO.

    An unreadable marker counts as missing, so the root is probed before trees are removed.
    """
    digest = node.start_with_mount()
    assert node.unpublish() == ("OK", "")
    node.stop()
    read: list[str] = []

    def failing(call: Callable[..., Any]) -> Callable[..., Any]:
        def called(path: Any, *args: Any, **kwargs: Any) -> Any:
            name = Path(path).name if isinstance(path, str | Path) else ""
            read.append(name)
            if name == "marker" or (name == "layout" and "marker" in read):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return call(path, *args, **kwargs)

        return called

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", failing(os.open))
        patch.setattr(io, "open", failing(io.open))
        node.start(wait=False)
        assert "marker" in read
    node.advance_until(node.is_ready, "the cache")
    assert node.publish(digest) == ("OK", "")


def test_an_unmount_during_the_rebuild_leaves_no_reference(node: NodeHarness) -> None:
    node.start_with_mount()
    node.stop()
    node.mounts.fail = "table"
    node.start(wait=False)
    node.mounts.fail = ""
    references = node.plugin._cache.references
    table = node.mounts.table()
    assert node.unpublish() == ("OK", "")
    references.rebuild(table)
    assert references.digests() == frozenset()
    assert node.reference_files() == []


def test_a_cache_that_became_read_only_is_reported(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Ready is False and one error is logged, until it is writable again.

    No removal is tried meanwhile: each would fail and be logged.
    """
    node.start()
    eventually(lambda: node.condition("Ready").get("status") == "True", "the first report")
    checked: list[Path] = []

    def read_only(path: Path) -> os.statvfs_result:
        checked.append(path)
        return os.statvfs_result((*range(8), os.ST_RDONLY, 255))

    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", read_only)
        removed = node.cache / "trash" / "removed"
        removed.mkdir()
        node.clock.advance(300)
        node.advance_until(lambda: node.condition("Ready").get("status") == "False", "the report")
        ready = node.condition("Ready")
        assert ready["reason"] == "InvalidConfiguration"
        assert "has become read-only" in ready["message"]
        assert ready["message"].endswith("; collection skipped: the filesystem failed")
        node.advance_until(lambda: len(checked) >= 4, "further checks")
        assert len(logged_errors(caplog)) == 1
        assert removed.exists()
    node.advance_until(lambda: node.condition("Ready").get("status") == "True", "the report")
    assert not removed.exists()


def test_a_deleted_root_is_not_an_unavailable_filesystem(tmp_path: Path) -> None:
    CacheRoot(tmp_path / "gone", FakeDisk()).probe()


_ON_EXT4 = """
import fcntl, os, struct, subprocess
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness

def mount():
    subprocess.run(["mount", "-o", "loop", image, node.cache], check=True)

def kill():
    root = os.open(node.cache, os.O_RDONLY)
    fcntl.ioctl(root, 0x8004587D, struct.pack("I", 2))  # EXT4_IOC_SHUTDOWN, without the log
    os.close(root)

def wait_for_error(digest, words, *pod):
    eventually(lambda: words in node.publish(digest, *pod)[1], words)

node = NodeHarness()
node.configure()
node.cache.mkdir()
image = node.root / "image"
with image.open("wb") as file:
    file.truncate(32 << 20)
subprocess.run(["mkfs.ext4", "-q", "-F", image], check=True)
mount()
digest = node.add_artifact()
node.start()
node.mount(digest)
node.mount(digest, "u2")
os.sync()
kill()
node.advance_until(lambda: "does not answer (EIO)" in node.condition("Ready").get("message", ""))
code, message = node.publish(digest, "u3")
assert code == "INTERNAL"
assert "does not answer (EIO)" in message
assert node.unpublish() == ("OK", "")
node.stop()
node.start(wait=False)
eventually(lambda: "does not answer (EIO)" in node.condition("Ready").get("message", ""))
wait_for_error(digest, "does not answer (EIO)", "u3")
assert node.unpublish("u2") == ("OK", "")
subprocess.run(["umount", node.cache], check=True)
mount()
node.advance_until(node.is_ready)
assert node.publish(digest, "u3") == ("OK", "")
node.advance_until(lambda: node.condition("Ready")["status"] == "True")
assert len(node.reference_files()) == 1
assert len(node.hub.listed) == 1
node.stop()
subprocess.run(["umount", node.cache], check=True)
node.close()
"""


@pytest.mark.needs("kernel-mounts", "loop-mounts")
def test_the_plugin_survives_an_ext4_shutdown_and_recovers_after_a_remount() -> None:
    run_in_mount_namespace(_ON_EXT4)
