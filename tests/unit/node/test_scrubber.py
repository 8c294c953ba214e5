"""Whoever finds a tree damaged, it is not mounted again, and only its bad files are fetched."""

import errno
import fcntl
import hashlib
import io
import os
import threading
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.node_store import Watermarks
from gpustack_delivery.node import scrubber
from gpustack_delivery.store import ingest, views
from gpustack_delivery.store.checks import comparing, tree_check
from gpustack_delivery.store.checks.judging import INTACT, Judgement
from gpustack_delivery.store.planning import CollectionInputs, plan
from spec_tests.waiting import eventually
from tests.unit.fakes import open_files
from tests.unit.node.harness import COMMIT, NodeHarness, read_files
from tests.unit.store.ingesting import HASHING, Folder, noise

FILES = {"bad": noise(10_000), "good": noise(10_000, 1), "small": b"small"}
DAMAGED = "gpustack_model_manager_damaged_trees_total"


def decay(path, content):
    """Change a file as a failing disk does, which leaves its modification time alone."""
    before = path.stat()
    path.write_bytes(content)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def rot(node: NodeHarness, files: dict[str, bytes] = FILES) -> str:
    """Start a plugin with a mounted tree, silently corrupt its file `bad`; return the digest."""
    digest = node.add_artifact(files=files)
    node.start(scrub_bytes_per_second=1000)
    node.mount(digest)
    node.wait_for_attempts()
    decay(node.tree(digest) / "bad", FILES["bad"][::-1])
    node.hub.fetched.clear()
    return digest


def within_an_hour(node: NodeHarness, happened: Callable[[], bool]) -> None:
    end = node.clock.now() + 3600
    node.clock.advance(2 * scrubber.LOOK_SECONDS)
    eventually(lambda: node.clock.advance(min(5, end - node.clock.now())) or happened())


def until_its_last_file_is_being_read(node: NodeHarness, digest: str) -> None:
    due = node.plugin._scrubber._due

    def is_at_last_file() -> bool:
        check = due.get(node.tree(digest))
        return check is not None and not check.left

    within_an_hour(node, is_at_last_file)


def by_scrub(node: NodeHarness, digest: str) -> None:
    within_an_hour(node, lambda: not node.tree(digest).exists())


def by_peer(node: NodeHarness, digest: str) -> None:
    node.plugin._scrubber.suspect(digest)
    eventually(lambda: not node.tree(digest).exists())


def by_verify(node: NodeHarness, _: str) -> None:
    assert main(["verify", "--cache-root", str(node.cache)]) == 1


def by_repair(node: NodeHarness, digest: str) -> None:
    node.plugin._reporter.stop()  # its clock is not the command's
    assert main(["verify", "--repair", "--cache-root", str(node.cache)]) == 0
    assert not node.tree(digest).exists()


@pytest.mark.parametrize(
    ("find", "more"),
    [(by_scrub, {}), (by_peer, {"m.onnx": b"copied"}), (by_verify, {}), (by_repair, {})],
)
def test_damage_is_repaired_by_downloading_only_the_bad_file(
    node: NodeHarness, find: Callable[[NodeHarness, str], None], more: dict[str, bytes]
) -> None:
    digest = rot(node, FILES | more)
    find(node, digest)
    node.mount(digest, "u2")
    assert read_files(node.tree(digest)) == FILES | more
    assert node.hub.fetched == ["bad"]
    assert node.metric(DAMAGED) == 1


def test_damage_is_repaired_although_the_page_cache_has_the_right_bytes(node, monkeypatch):
    def compare(*arguments, uncached=False):
        return comparing.compare(*arguments) if uncached else INTACT

    monkeypatch.setattr(ingest, "compare", compare)
    digest = rot(node)
    by_peer(node, digest)
    node.mount(digest, "u2")
    assert read_files(node.tree(digest)) == FILES


def test_a_tree_with_a_hard_link_to_the_bad_file_is_discarded_too(node: NodeHarness) -> None:
    digest = node.start_with_mount(FILES)
    other = node.add_artifact("other", repository="org/other", files={"copy": FILES["bad"]})
    node.mount(other, "u2", name="other")
    if not (node.tree(other) / "copy").samefile(node.tree(digest) / "bad"):
        pytest.skip("this filesystem has reflinks")
    decay(node.tree(digest) / "bad", FILES["bad"][::-1])
    by_peer(node, digest)
    eventually(lambda: not node.tree(other).exists())


def test_a_damaged_tree_is_kept_until_it_is_unmounted_and_its_space_is_needed(
    node: NodeHarness,
) -> None:
    digest = rot(node)
    by_peer(node, digest)
    node.plugin._reporter.stop()
    (mount,) = node.mounts.table()
    (trashed,) = node.cache.glob("trash/*/tree")
    node.mounts.mounts = [replace(mount, root=str(trashed))]  # as the kernel follows a rename
    cache = node.plugin._cache
    seen = []
    for mounted, full in ((True, True), (False, False), (False, True)):
        if not mounted:
            node.unpublish()
        node.disk.used_bytes = node.disk.total_bytes * full
        usage = node.disk.usage(node.cache)
        inputs = CollectionInputs(usage, Watermarks(75, 70), set(), node.clock.now())
        (verdict,) = plan(cache.root, node.disk, node.mounts.table(), inputs)
        node.collect()
        seen.append((verdict.removed, cache.trees.stored_bytes()))
    assert seen == [(False, 20_000), (False, 20_000), (True, 0)]


def test_an_intact_tree_is_hashed_once_and_at_the_configured_rate(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    times: list[float] = []

    def compare(*arguments: Any, **more: Any) -> Judgement:
        times.append(node.clock.now())
        return comparing.compare(*arguments, **more)

    monkeypatch.setattr(tree_check, "compare", compare)
    digest = node.add_artifact(files=FILES)
    node.start(scrub_bytes_per_second=1000)
    node.mount(digest)
    record = node.tree(digest).parent / "scrubbed"
    within_an_hour(node, record.exists)
    assert times[2] - times[0] >= 10
    node.stop()
    node.start(scrub_bytes_per_second=1000)
    node.clock.advance(3600)
    assert len(times) == len(FILES)
    for _ in range(3):
        node.plugin._scrubber.suspect(digest)
        eventually(lambda: len(times) >= 2 * len(FILES))
    node.plugin._scrubber.stop()
    assert len(times) == 2 * len(FILES)
    assert node.metric(DAMAGED) == 0


def test_a_small_file_does_not_wait_for_a_large_one_of_another_tree(node: NodeHarness) -> None:
    large = node.add_artifact("large", repository="org/large", files={"w": noise(10 << 20)})
    digest = node.add_artifact(files=FILES | {"large": noise(5 << 20)})
    node.start(scrub_bytes_per_second=1000)
    node.mount(large, "u0", name="large")
    until_its_last_file_is_being_read(node, large)
    node.mount(digest)
    decay(node.tree(digest) / "small", b"SMALL")
    by_scrub(node, digest)
    assert not (node.tree(large).parent / "scrubbed").exists()


def test_a_paused_check_keeps_no_file_open(node, monkeypatch):
    """The background integrity check closes a file whenever it pauses between two reads.

    Deleting an open file frees no space, so a collection would remove further trees.
    """
    digest = node.add_artifact(files={"w": noise((2 << 20) + 5)})
    open_in_pause = []
    mounted = threading.Event()

    def pace(*_):
        mounted.wait(20)  # until then, other threads may have the file open
        open_in_pause.append(str(node.tree(digest) / "w") in open_files().values())

    monkeypatch.setattr(scrubber.Scrubber, "_pace", pace)
    node.start(scrub_bytes_per_second=1000)
    node.mount(digest)
    node.wait_for_attempts()
    mounted.set()
    within_an_hour(node, (node.tree(digest).parent / "scrubbed").exists)
    assert open_in_pause == [False] * 3


def test_a_removal_in_the_pause_of_a_check_is_no_damage(node):
    digest = node.start_with_mount({"w": noise(2 << 20)})
    node.wait_for_attempts()
    node.unpublish()
    cache = node.plugin._cache
    marker = cache.trees.marker(digest)
    (entry,) = cache.trees.manifest(digest).entries

    def remove(_):
        assert cache.trees.remove(digest, in_use=lambda _: False)

    assert not cache.trees.checker.check_file(marker, node.tree(digest) / "w", entry, remove)
    assert not cache.trees.has(digest)
    assert node.metric(DAMAGED) == 0


def test_a_view_that_loses_a_file_during_a_check_does_not_discard_the_tree(node):
    """A file that vanishes from a model's Hugging Face cache layout is no damage to the model.

    That layout, the view, can be rebuilt without a download.
    """
    digest = node.start_with_mount({"m.onnx": noise(2 << 20)})
    node.mount(digest, "u2", layout="HuggingFaceCache")
    trees = node.plugin._cache.trees
    copy = next(node.cache.glob("published/*/views/**/m.onnx"))
    (entry,) = trees.manifest(digest).entries
    assert trees.checker.check_file(trees.marker(digest), copy, entry, lambda _: copy.unlink())
    assert trees.has(digest)
    assert node.metric(DAMAGED) == 0


def test_only_small_reads_pause_for_longer_than_the_rate_asks(node, monkeypatch):
    """The background integrity check applies its minimum pause of 10 ms only after small reads.

    A minimum pause after every read would limit the check of large files to 100 MiB/s.
    """
    digest = node.add_artifact(files={"small": b"s", "w": noise(2 << 20)})
    pauses = []
    pause = scrubber.Scrubber._pause

    def recorded_pause(self, seconds):
        pauses.append(seconds)
        return pause(self, seconds)

    monkeypatch.setattr(scrubber.Scrubber, "_pause", recorded_pause)
    node.start(scrub_bytes_per_second=500 << 20)
    node.mount(digest)
    within_an_hour(node, (node.tree(digest).parent / "scrubbed").exists)
    assert [seconds for seconds in pauses if 0 < seconds < 1] == [0.01, 1 / 500, 1 / 500]


def test_a_replaced_tree_is_checked_with_the_priority_of_a_new_one(node):
    large = node.add_artifact("large", repository="org/large", files={"w": noise(10 << 20)})
    digest = node.add_artifact(files=FILES)
    node.start(scrub_bytes_per_second=1000)
    node.mount(large, "u0", name="large")
    node.mount(digest)
    node.wait_for_attempts()
    (node.tree(digest).parent / "scrubbed").write_text('{"time": 0}')
    until_its_last_file_is_being_read(node, large)
    (node.tree(digest) / "small").unlink()
    node.mount(digest, "u2")
    decay(node.tree(digest) / "small", b"SMALL")
    by_scrub(node, digest)


@pytest.mark.parametrize("when", ["before the copy", "after it"])
def test_a_file_that_was_copied_into_a_view_is_hashed(node: NodeHarness, when: str) -> None:
    files = FILES | {"m.onnx": b"so no links"}
    digest = node.add_artifact(files=files)
    node.start(scrub_bytes_per_second=1000)
    node.mount(digest)
    node.wait_for_attempts()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(views, "share", lambda *_, **__: False)
        if when == "after it":
            node.mount(digest, "u2", layout="HuggingFaceCache")
            decay(next(node.cache.glob("published/*/views/**/bad")), FILES["good"])
            by_scrub(node, digest)
        else:
            decay(node.tree(digest) / "bad", FILES["good"])
        node.mount(digest, "u3", layout="HuggingFaceCache")
    assert read_files(next(node.cache.glob(f"published/*/views/**/{COMMIT}"))) == files
    assert node.metric(DAMAGED) == 1


@pytest.mark.needs("direct-writes")
def test_a_check_reads_past_the_page_cache(node: NodeHarness) -> None:
    digest = node.start_with_mount(FILES)
    flags = list[int]()
    manifest = node.plugin._cache.trees.manifest(digest)
    path = node.tree(digest) / "good"
    assert manifest

    def look(_: int) -> None:
        own = (descriptor for descriptor, file in open_files().items() if file == str(path))
        flags.extend(fcntl.fcntl(descriptor, fcntl.F_GETFL) for descriptor in own)

    assert comparing.compare(
        path, manifest.by_path["good"], HASHING, bool, look, uncached=True
    ).intact
    assert any(each & os.O_DIRECT for each in flags)


@pytest.mark.needs("direct-writes")
def test_a_refused_direct_read_is_no_damage(tmp_path, monkeypatch):
    """A file still verifies if its filesystem accepts O_DIRECT but fails the read with EINVAL."""

    class Refusing(io.FileIO):
        def readinto(self, buffer):
            if fcntl.fcntl(self, fcntl.F_GETFL) & os.O_DIRECT:
                raise OSError(errno.EINVAL, "Invalid argument")
            return super().readinto(buffer)

    monkeypatch.setattr(os, "fdopen", lambda descriptor, *_, **__: Refusing(descriptor))
    (tmp_path / "good").write_bytes(FILES["good"])
    entry = Folder(tmp_path, FILES).entries["good"]
    assert comparing.compare(tmp_path / "good", entry, HASHING, uncached=True).intact


def test_a_long_check_keeps_its_files_in_order_and_in_little_memory():
    """The queue of files to check holds 20,000 entries in 2.5 MB; objects would take over 5 MB."""

    def entries():
        for number in range(20_000):
            digest = hashlib.sha256(str(number).encode()).hexdigest()
            yield ManifestEntry(f"data/sample-{number}.json", number, f"sha256:{digest}")

    tracemalloc.start()
    try:
        queue = scrubber._FileQueue(entries())
        queue.peek()
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < 2_500_000
    assert [queue.pop() for _ in range(20_000)] == list(entries())
    assert not queue
