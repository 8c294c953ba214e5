"""Garbage collection of trees and reservation of disk space, on a real cache folder."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.api_types.resources import NODE_MODEL_STORES
from gpustack_delivery.errors import AttemptError
from gpustack_delivery.node.attempts import Attempts
from gpustack_delivery.node.collector import FixedNeed
from spec_tests.waiting import eventually
from tests.unit.node.csi.test_waiting_calls import start_waiting_call
from tests.unit.node.harness import NODE, NodeHarness

KIB = 1024
GRACE = 601.0
DAY = 24 * 3600.0
WATERMARKS = {"highPercent": 60, "lowPercent": 1}


def size_of(root: Path) -> int:
    """Return the size of a cache's model files, ignoring those that vanish meanwhile."""
    total = 0
    for part in ("published/*/tree/**/*", "partial/*/*/tree/**/*"):
        with suppress(FileNotFoundError):
            total += sum(p.stat().st_size for p in root.glob(part) if p.is_file())
    return total


@pytest.fixture(autouse=True)
def small_disk(node: NodeHarness) -> None:
    """Give the cache its own filesystem of 100 KiB, whose usage follows the cache's files."""
    node.disk.total_bytes = 100 * KIB
    node.disk.devices = {node.cache: "8:2"}
    node.mounts.device = "8:2"
    node.disk.measure = lambda: size_of(node.cache)
    node.configure(watermarks=WATERMARKS)


def add_model(node: NodeHarness, name: str, size: int = 10 * KIB) -> str:
    """Create an artifact with one file of `size` bytes; return its digest."""
    content = name.encode().ljust(size, b".")
    return node.add_artifact(name, repository=f"org/{name}", files={"weights": content})


def mount_and_unmount(node: NodeHarness, digest: str, name: str) -> None:
    """Leave a model in the cache without a reference."""
    node.mount(digest, name, name=name)
    node.wait_for_attempts()
    assert node.unpublish(name) == ("OK", "")


@pytest.mark.parametrize("how", ["unpublish", "reboot"])
def test_the_grace_period_survives_a_restart(node: NodeHarness, how: str) -> None:
    node.start()
    digest = add_model(node, "a")
    mount_and_unmount(node, digest, "a")
    node.clock.advance(3600 - node.clock.now() % 60)
    node.mount(digest, "a", name="a")
    node.clock.advance(50)
    if how == "unpublish":
        assert node.unpublish("a") == ("OK", "")
    else:
        node.clock.advance(GRACE)
    node.stop()
    node.mounts.mounts.clear()
    node.start()
    node.clock.advance(GRACE - 40)
    node.disk.used_bytes = 90 * KIB
    eventually(lambda: node.collect().skipped is None, "a collection")
    assert node.tree(digest).exists()
    node.clock.advance(40)
    assert node.collect().skipped is None
    assert not node.tree(digest).exists()


def test_a_tree_is_not_removed_between_its_lookup_and_its_mount(node: NodeHarness) -> None:
    digest = add_model(node, "a")
    node.start()
    mount_and_unmount(node, digest, "a")
    node.clock.advance(GRACE)
    with node.plugin._cache.trees.hold(digest) as tree:
        assert tree is not None
        node.disk.used_bytes = 90 * KIB  # not earlier: the reporter collects too
        node.collect()
        assert tree.is_dir()
    node.collect()
    assert not node.tree(digest).exists()


def test_a_replaced_tree_gets_a_new_grace_period(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = add_model(node, "a")
    node.start()
    mount_and_unmount(node, digest, "a")
    node.clock.advance(3 * DAY)
    monkeypatch.setattr(Attempts, "_record_outcome", lambda *_: None)
    node.tree(digest).chmod(0o755)
    (node.tree(digest) / "weights").unlink()
    assert node.publish(digest, "b", name="a")[0] == "ABORTED"
    eventually(node.tree(digest).exists, "the publication")
    node.restart()
    node.disk.used_bytes = 90 * KIB
    eventually(lambda: node.collect().skipped is None, "a collection")
    assert node.tree(digest).exists()


def test_pins_survive_a_recreated_node_store(node: NodeHarness) -> None:
    """A pinned model is kept for a grace period after its NodeModelStore is recreated.

    A recreated NodeModelStore has no pins until the worker writes them.
    """
    digest = add_model(node, "a")
    node.configure(watermarks=WATERMARKS, pinned=[digest])
    node.start()
    mount_and_unmount(node, digest, "a")
    node.clock.advance(GRACE)
    node.disk.used_bytes = 90 * KIB
    assert node.collect().nothing_to_remove
    node.stop()
    node.kube.remove(NODE_MODEL_STORES, NODE)
    node.configure(watermarks=WATERMARKS)
    node.start()
    eventually(lambda: node.collect().nothing_to_remove, "a collection")
    assert node.tree(digest).exists()
    node.clock.advance(GRACE)
    assert not node.collect().skipped
    assert not node.tree(digest).exists()


@pytest.mark.parametrize("unmounted", [False, True])
def test_a_tree_that_is_mounted_after_it_was_chosen_stays(
    node: NodeHarness, *, unmounted: bool
) -> None:
    """References and uses are checked again at removal: earlier removals may take minutes."""
    digest = add_model(node, "a")
    node.start()
    mount_and_unmount(node, digest, "a")
    node.clock.advance(GRACE)
    measured: list[int] = []

    def measure() -> int:
        # The second measurement of the usage comes between the choice and the removal.
        measured.append(1)
        if len(measured) == 2:
            assert node.publish(digest, "late", name="a") == ("OK", "")
            assert not unmounted or node.unpublish("late") == ("OK", "")
        return 90 * KIB

    node.plugin._reporter.stop()
    node.disk.measure = measure
    assert node.collect().nothing_to_remove
    assert node.tree(digest).exists()


@pytest.mark.parametrize("cause", ["references", "configuration", "none"])
def test_a_skipped_collection_removes_nothing_and_reports_why(
    node: NodeHarness, cause: str
) -> None:
    """Without a readable mount table or a valid spec, garbage collection is skipped.

    Even a stale partial download stays, and an earlier spec's watermarks are not used.
    """
    node.configure(watermarks={"highPercent": 20, "lowPercent": 1})
    node.hub.gate.clear()
    partial = add_model(node, "p")
    digest = add_model(node, "a")
    if cause == "none":
        node.kube.remove(NODE_MODEL_STORES, NODE)
        node.start()
        assert node.collect().skipped == "no configuration has been applied yet"
        return
    node.start()
    eventually(lambda: node.publish(partial, "p", name="p")[0] == "ABORTED")
    eventually(lambda: node.hub.fetching == 1)
    node.clock.advance(400)
    eventually(lambda: node.hub.fetching == 0)
    node.hub.gate.set()
    mount_and_unmount(node, digest, "a")
    if cause == "references":
        node.mounts.fail = "table"
        node.advance_until(lambda: "collection skipped" in node.condition("Ready")["message"])
    else:
        node.configure(generation=2, watermarks={"highPercent": 20, "lowPercent": 20})
        eventually(lambda: node.condition("Ready").get("reason") == "InvalidConfiguration")
    node.disk.used_bytes = 90 * KIB
    node.clock.advance(2 * DAY)
    skipped = node.collect().skipped
    assert skipped
    assert node.tree(digest).exists()
    assert (node.cache / "partial" / partial.removeprefix("sha256:")).exists()
    node.advance_until(
        lambda: f"collection skipped: {skipped}" in node.condition("Ready")["message"]
    )
    node.mounts.fail = ""


def test_a_model_larger_than_the_disk_removes_nothing(node: NodeHarness) -> None:
    """A model that can never fit fails with InsufficientCapacity, and evicts no cached model."""
    old = add_model(node, "old", 30 * KIB)
    huge = add_model(node, "huge", 90 * KIB)
    node.start()
    mount_and_unmount(node, old, "old")
    node.clock.advance(GRACE)
    eventually(lambda: "InsufficientCapacity" in node.publish(huge, "h", name="huge")[1])
    assert node.tree(old).exists()


def unused_models(node: NodeHarness, *names: str, reporting: bool = False) -> list[str]:
    """Start a plugin with unmounted trees past their grace period; return their digests.

    Unless `reporting`, the reporter thread is stopped, so no collection runs by itself.
    """
    digests = [add_model(node, name) for name in names]
    node.start()
    for digest, name in zip(digests, names, strict=True):
        mount_and_unmount(node, digest, name)
        node.clock.advance(GRACE)
    if not reporting:
        node.plugin._reporter.stop()
    return digests


def test_bytes_written_during_a_collection_count_once(node: NodeHarness) -> None:
    """Bytes that are downloaded during garbage collection count as used, not also as reserved."""
    (old,) = unused_models(node, "old")

    def written() -> int:
        return 0 if node.tree(old).exists() else 20 * KIB

    node.disk.measure = lambda: size_of(node.cache) + written()
    running = Mock(unwritten_bytes=lambda: 30 * KIB - written(), needed_inodes=0)
    node.plugin._collector.reserve("running", running)
    node.plugin._collector.reserve("new", FixedNeed(30 * KIB))
    assert not node.tree(old).exists()


@pytest.mark.parametrize(("files", "fits"), [(50, True), (123, False)])
def test_unused_trees_are_removed_when_inodes_are_short(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch, files: int, *, fits: bool
) -> None:
    old = unused_models(node, "a", "b")
    node.disk.total_bytes *= 1000

    def statvfs(_: object) -> object:
        free = 112 + sum(5 for digest in old if not node.tree(digest).exists())
        return Mock(f_files=1000, f_favail=free)

    monkeypatch.setattr(os, "statvfs", statvfs)
    outcome = nullcontext()
    if not fits:
        outcome = pytest.raises(AttemptError, match="123 more inodes, and too few are free")
    with outcome:
        node.plugin._collector.reserve("new", FixedNeed(0, files))
    assert [node.tree(digest).exists() for digest in old] == [not fits, True]


def test_a_tree_without_its_marker_goes_once_no_pod_mounts_it(node: NodeHarness) -> None:
    """A cached model whose `marker` file was deleted is collected only after its last unmount.

    The manual advises deleting that file to repair a model.
    """
    tree = node.tree(node.start_with_mount())
    (tree.parent / "marker").unlink()
    node.restart()
    node.collect()
    assert tree.exists()
    node.unpublish()
    node.collect()
    assert not node.cache_holds("model.bin")


def test_a_tree_that_is_pinned_after_it_was_chosen_stays(node: NodeHarness) -> None:
    """A model that is pinned while garbage collection is already running is not removed."""
    first, second = unused_models(node, "a", "b")
    configuration = node.plugin._collector.configuration
    assert configuration.spec is not None
    pinning = replace(configuration.spec, pinned=(second,))

    def measure() -> int:
        if not node.tree(first).exists():
            configuration.apply(pinning, lambda _: None)
        return 90 * KIB

    node.disk.measure = measure
    node.collect()
    assert node.tree(second).exists()


def test_an_unremovable_tree_does_not_end_the_collection(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the oldest cached model cannot be removed, garbage collection removes the next one."""
    first, second = unused_models(node, "a", "b")
    rename = Path.rename

    def refuse(path: Path, target: Path) -> Path:
        if path == node.tree(first).parent:
            raise PermissionError
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", refuse)
    node.disk.used_bytes = 90 * KIB
    node.collect()
    assert not node.tree(second).exists()


@contextmanager
def slow_collection(node: NodeHarness, oldest: str) -> Iterator[None]:
    """Fill the disk, and pause the background collection once it has removed the tree `oldest`."""
    held = threading.Event()
    released = threading.Event()

    def measure() -> int:
        is_collection = threading.current_thread().name in ("reporter", "disk-watch")
        if is_collection and not node.tree(oldest).exists():
            held.set()
            released.wait()
        return 90 * KIB

    node.disk.measure = measure
    node.configure(generation=2, watermarks=WATERMARKS)
    try:
        eventually(held.is_set, "a collection")
        yield
    finally:
        released.set()


def test_a_collection_does_not_delay_a_finished_download(node: NodeHarness) -> None:
    """Deleting large trees takes long, so a waiting mount call must succeed in the meantime."""
    (old,) = unused_models(node, "old", reporting=True)
    new = add_model(node, "qwen")
    node.hub.gate.clear()
    eventually(lambda: node.publish(new)[0] == "ABORTED", "the attempt")
    eventually(lambda: node.hub.fetching == 1, "the download")
    call = start_waiting_call(node, new)
    with slow_collection(node, old):
        node.hub.gate.set()
        assert call.result(timeout=20) == ("OK", "")


def test_a_pin_protects_its_tree_before_its_spec_is_applied(node: NodeHarness) -> None:
    """A running garbage collection respects a new pin as soon as the plugin's watch delivers it.

    The thread that applies a spec may be collecting, or waiting for another collection.
    """
    first, second = unused_models(node, "a", "b", reporting=True)
    with slow_collection(node, first):
        node.configure(generation=3, watermarks=WATERMARKS, pinned=[second])
        eventually(lambda: node.kube.watchers_idle, "the plugin's watch event")
    eventually(lambda: node.status().get("observedGeneration") == 3, "a report")
    assert node.tree(second).exists()
