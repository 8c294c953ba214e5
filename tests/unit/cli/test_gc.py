"""`gc --dry-run` predicts what the plugin collects, and `gc` removes named trees and partials."""

import errno
import json
import os
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.node_store import (
    DownloadLimits,
    NodeStoreSpec,
    SourceAccess,
    Watermarks,
)
from gpustack_delivery.cli import gc as gc_command
from gpustack_delivery.errors import AttemptError
from gpustack_delivery.node.collector import FixedNeed
from gpustack_delivery.ports import FilesystemUsage
from gpustack_delivery.store import files
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.planning import CollectionInputs, effective_watermarks, plan
from spec_tests.waiting import eventually
from tests.unit.fakes import FakeDisk
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import NodeHarness
from tests.unit.store.ingesting import attempt_at, put

WEIGHTS = bytes(range(256)) * 40


def test_a_collection_removes_what_the_dry_run_listed(node: NodeHarness) -> None:
    """Shared files are freed with their last tree, and what is in use, pinned or recent stays."""
    digests = {}
    pinned = node.add_artifact("pinned", repository="org/pinned", files={"f": b"pinned"})
    node.configure(pinned=[pinned])
    node.start()
    for name in ("old", "next", "mounted", "pinned", "recent"):
        if name == "recent":
            node.clock.advance(700)
        files = None
        if name in {"old", "next"}:
            files = {"weights": WEIGHTS, "name": name.encode()}
        files = files or {"f": name.encode()}
        digests[name] = node.add_artifact(name, repository=f"org/{name}", files=files)
        node.mount(digests[name], name, name=name)
        node.clock.advance(1)
        if name != "mounted":
            node.unpublish(name)
    usage = FilesystemUsage(1_000_000, 800_000)
    inputs = CollectionInputs(usage, Watermarks(75, 70), {pinned}, node.clock.now())
    root = CacheRoot(node.cache, node.disk)
    verdicts = {v.digest: v for v in plan(root, node.disk, node.mounts.table(), inputs)}
    removed = [digest for digest, verdict in verdicts.items() if verdict.removed]
    assert removed == [digests["old"], digests["next"]]
    assert verdicts[digests["old"]].freed_bytes == len("old")
    assert verdicts[digests["next"]].freed_bytes == len(WEIGHTS) + len("next")
    reasons = [verdicts[digests[name]].reason for name in ("mounted", "pinned", "recent")]
    assert reasons == [
        "a Pod mounts it",
        "it is pinned",
        "a Pod used it in the last 10 minutes",
    ]
    node.disk.total_bytes = usage.total_bytes
    node.disk.used_bytes = usage.used_bytes
    node.wait_for_attempts()
    node.collect()
    kept = [name for name, digest in digests.items() if node.tree(digest).exists()]
    assert kept == ["mounted", "pinned", "recent"]


def test_the_command_prints_a_line_for_each_tree(
    node: NodeHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    """`gc --dry-run` lists cached models as text or JSON; with --high and --low it needs no API."""
    digest = node.start_with_mount()
    flags = ["gc", "--dry-run", "--cache-root", str(node.cache), "--high", "95", "--low", "94"]
    assert main(flags) == 0
    assert f"keep   {digest} tree, 4.0 KiB: a Pod mounts it\n" in capsys.readouterr().out
    assert main([*flags, "--output", "json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert [(item["digest"], item["removed"]) for item in found["items"]] == [(digest, False)]
    assert found["watermarks"] == {"highPercent": 95, "lowPercent": 94}


def test_a_partial_that_blocks_the_disk_is_named_and_removed(
    node: NodeHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    """The out-of-space error suggests `gc --remove-partials`, which spares running downloads."""
    node.start()
    cache = node.plugin._cache
    manifest = manifest_of({"w": bytes(9000)})
    digest = manifest.digest
    flags = ["gc", "--cache-root", str(node.cache), "--remove-partials"]
    cache.digest_records.update(digest, asked_at=node.clock.now())
    with attempt_at(cache.partials, manifest) as ingest:
        put(ingest, manifest.entries[0], 0, bytes(8192))
        assert main(flags) == 0
        assert main([*flags, digest]) == 1
        assert f"keep   {digest} partial download" in capsys.readouterr().out
    node.disk.used_bytes = 8192
    with pytest.raises(AttemptError, match=r"8\.0 KiB of unfinished .* gc --remove-partials`"):
        node.plugin._collector.reserve("other", FixedNeed(node.disk.total_bytes * 3 // 4))
    assert main([*flags, digest]) == 0
    assert capsys.readouterr().out.endswith("8.0 KiB freed\n")
    assert cache.partials.sizes() == {}
    assert list(cache.root.trash.iterdir()) == []
    assert main([*flags, digest]) == 2


def test_one_unused_model_is_removed(node, capsys, monkeypatch):
    """`gc --remove` refuses a mounted or pinned model, and its removals do not count as damage."""
    digest = node.start_with_mount()
    node.wait_for_attempts()
    monkeypatch.setattr(gc_command, "connect", lambda _: node.kube)
    monkeypatch.setattr(node.kube, "close", lambda: None)
    words = ["gc", "--cache-root", str(node.cache), "--node-name", "node-a", "--remove", digest]

    def refusal():
        assert main(words) == 1
        assert node.tree(digest).exists()
        return capsys.readouterr().out

    assert "a Pod mounts it" in refusal()
    node.unpublish()
    with node.plugin._cache.trees.hold(digest):
        assert "a Pod is about to mount it" in refusal()
    node.configure(generation=2, pinned=[digest])
    eventually(node.plugin._collector.pins, "the pin")
    assert "it is pinned" in refusal()
    node.stop()
    assert "it is pinned" in refusal()
    node.configure(generation=3)
    node.start()
    assert main(words) == 0
    assert capsys.readouterr().out.endswith("4.0 KiB freed\n")
    assert not node.cache_holds("model.bin")
    assert main(words) == 2
    node.advance_until(lambda: not node.model(digest), "the report")
    assert node.metric("gpustack_model_manager_damaged_trees_total") == 0
    node.mount(digest)


@pytest.mark.parametrize("restarted", [False, True])
def test_a_model_whose_marker_cannot_be_read_is_removed(node, monkeypatch, restarted):
    """The node stops reporting it as unreadable, and the next Pod gets a new copy."""
    digest = node.start_with_mount()
    node.wait_for_attempts()
    node.unpublish()
    marker = node.tree(digest).parent / "marker"
    content_of = files.content_of

    def failing(path):
        if path == marker and path.exists():
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return content_of(path)

    with monkeypatch.context() as patch:
        patch.setattr(files, "content_of", failing)
        if restarted:
            node.restart()
        node.advance_until(lambda: node.condition("ModelsDamaged"), "the report")
        patch.setattr(gc_command, "connect", lambda _: node.kube)
        patch.setattr(node.kube, "close", lambda: None)
        flags = ["--cache-root", str(node.cache), "--node-name", "node-a"]
        assert main(["gc", *flags, "--remove", digest]) == 0
    assert not node.cache_holds("model.bin")
    node.advance_until(lambda: not node.condition("ModelsDamaged"), "the end of the report")
    node.mount(digest)


def test_watermarks_and_pins_come_from_the_node_store(
    node: NodeHarness, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = node.start_with_mount()
    node.unpublish()
    node.configure(pinned=[digest])
    monkeypatch.setattr(gc_command, "connect", lambda _: node.kube)
    flags = [
        "--cache-root",
        str(node.cache),
        "--kubelet-dir",
        str(node.kubelet),
        "--output",
        "json",
    ]
    assert main(["gc", "--dry-run", "--node-name", "node-a", *flags]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["watermarks"]["highPercent"] == 75
    assert found["items"][0]["reason"] == "it is pinned"


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--cache-root", "{cache}"], "--dry-run"),
        (["--dry-run", "--cache-root", "{cache}"], "--node-name"),
        (
            ["--dry-run", "--cache-root", "{cache}/no", "--high", "9", "--low", "8"],
            "does not exist",
        ),
        (["--dry-run", "--cache-root", "{cache}", "--high", "8", "--low", "8"], "less than"),
    ],
)
def test_wrong_input_gives_a_one_line_error(
    flags: list[str], expected: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for folder in ("published", "partial"):
        (tmp_path / folder).mkdir()
    (tmp_path / "layout").write_bytes(b"gpustack-model-store v1\n")
    assert main(["gc", *(flag.replace("{cache}", str(tmp_path)) for flag in flags)]) == 2
    assert expected in capsys.readouterr().err


def test_a_shared_filesystem_is_recognized_by_its_device(tmp_path: Path) -> None:
    """The watermarks are capped only if the cache is on the same device as kubelet's directory.

    The device comes from the mount table, because st_dev differs between btrfs subvolumes.
    """
    hub = SourceAccess("https://hub.example")
    spec = NodeStoreSpec(Watermarks(90, 80), DownloadLimits(8), hub)
    disk = FakeDisk()
    cache = Path("/dev/shm")  # its st_dev differs from that of tmp_path
    assert effective_watermarks(spec, disk, tmp_path, cache) == Watermarks(80, 79)
    disk.devices[cache] = "8:2"
    assert effective_watermarks(spec, disk, tmp_path, cache) == Watermarks(90, 80)


def test_a_tree_without_its_marker_is_listed(node: NodeHarness) -> None:
    """A tree that lacks its `marker` file is removed at any disk usage, once no Pod mounts it."""
    digest = node.start_with_mount({"weights": WEIGHTS})
    (node.tree(digest).parent / "marker").unlink()
    root = CacheRoot(node.cache, node.disk)
    usage = FilesystemUsage(1_000_000, 0)
    inputs = CollectionInputs(usage, Watermarks(75, 70), set(), node.clock.now())
    (mounted,) = plan(root, node.disk, node.mounts.table(), inputs)
    node.plugin._reporter.stop()
    node.unpublish()
    (unused,) = plan(root, node.disk, (), inputs)
    assert mounted.removed is False
    assert unused.removed is True
    assert unused.freed_bytes == len(WEIGHTS)


def leave_partial(node, asked_at):
    """Leave an idle partial download of 8 KiB, and return its digest."""
    cache = node.plugin._cache
    manifest = manifest_of({"w": bytes(9000)})
    cache.digest_records.update(manifest.digest, asked_at=asked_at)
    with attempt_at(cache.partials, manifest) as ingest:
        put(ingest, manifest.entries[0], 0, bytes(8192))
    return manifest.digest


def preview_and_collect(node, used_bytes):
    """Run a dry run and then a collection, and assert that they agree on the freed bytes.

    Return the kind of each item that the dry run would remove, such as "damaged tree".
    """

    def measure():
        found = [path.stat() for path in node.cache.rglob("*") if path.is_file()]
        return sum({info.st_ino: info.st_size for info in found if info.st_size > 4096}.values())

    disk = node.disk
    before = measure()
    disk.total_bytes = 1_000_000
    disk.used_bytes = used_bytes - before
    disk.measure = measure
    inputs = CollectionInputs(disk.usage(node.cache), Watermarks(75, 70), set(), node.clock.now())
    verdicts = plan(CacheRoot(node.cache, disk), disk, node.mounts.table(), inputs)
    node.collect()
    assert sum(verdict.freed_bytes for verdict in verdicts) == before - measure()
    return [verdict.kind for verdict in verdicts if verdict.removed]


@pytest.mark.parametrize(
    ("damaged", "stale", "expected"),
    [
        ("a", False, ["damaged tree", "tree"]),
        ("a", True, ["partial download"]),
        ("ab", False, ["damaged tree", "damaged tree", "tree"]),
    ],
)
def test_the_dry_run_treats_damaged_trees_as_the_plugin_does(node, damaged, stale, expected):
    """Damaged models are removed only above the high watermark, and a shared file counts once."""
    node.start()
    node.plugin._reporter.stop()
    digests = {}
    for name, content in (dict.fromkeys(damaged, WEIGHTS) | {"intact": WEIGHTS[::-1]}).items():
        digests[name] = node.add_artifact(name, repository=f"org/{name}", files={name: content})
        node.mount(digests[name], name, name=name)
        node.unpublish(name)
    node.wait_for_attempts()
    node.clock.advance(700)
    for name in damaged:
        node.plugin._cache.trees.discard_damaged(
            node.plugin._cache.trees.marker(digests[name]), "a file is wrong"
        )
    if stale:
        leave_partial(node, node.clock.now() - 90_000)
    used_bytes = 800_000 if damaged == "ab" else 751_000
    assert preview_and_collect(node, used_bytes) == expected


@pytest.mark.parametrize("record", ["from the future", "unreadable"])
def test_the_dry_run_keeps_a_partial_of_unknown_age(node, monkeypatch, record):
    """A partial download is kept if the time of its last request is unreadable or in the future."""
    node.start()
    node.plugin._reporter.stop()
    seconds_ahead = 0 if record == "unreadable" else 90_000
    leave_partial(node, node.clock.now() + seconds_ahead)
    content_of = files.content_of

    def failing(path):
        if record == "unreadable" and path.parent.name == "digests":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return content_of(path)

    monkeypatch.setattr(files, "content_of", failing)
    assert preview_and_collect(node, 10_000) == []
