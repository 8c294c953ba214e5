"""Importing a model again repairs it, and needs room only for what it replaces."""

import errno
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.cli import import_
from gpustack_delivery.host.linux import KernelDisk
from gpustack_delivery.ports import FilesystemUsage
from gpustack_delivery.store import trash
from gpustack_delivery.store.checks import comparing
from gpustack_delivery.store.files import subfolders
from gpustack_delivery.store.layout import hex_of
from spec_tests.waiting import eventually
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import read_files
from tests.unit.store.ingesting import noise
from tests.unit.store.media.exports import DAMAGES, write_export

FILES = {"d/small": b"small", "d/large": noise(200_000), "other": noise(400_000, 1)}
DAMAGED = "gpustack_model_manager_damaged_trees_total"
CHANGES = DAMAGES | {
    "mode": lambda path: path.chmod(0o600),
    "note": lambda path: (path.parents[2] / "damaged").touch(),
    "missing tree": lambda path: shutil.rmtree(path.parents[1]),
    "missing model": lambda path: shutil.rmtree(path.parents[2]),
    "file for the model": lambda path: (shutil.rmtree(path.parents[2]), path.parents[2].touch()),
    "link for the model": lambda path: (
        DAMAGES["silent rot"](path),
        path.parents[2].symlink_to(path.parents[2].rename(path.parents[5] / "elsewhere")),
    ),
    "missing trash": lambda path: (path.unlink(), (path.parents[4] / "trash").rmdir()),
}


def run(node, command, *arguments):
    return main([command, "--cache-root", str(node.cache), *map(str, arguments)])


def imported(node, folder, files=FILES):
    """Start a plugin, import a model that has no hub, and return its digest.

    The reporter thread is then stopped, so only commands and mounts change the cache.
    """
    digest = node.add_granted(files=files)
    node.start()
    assert run(node, "import", write_export(folder, files)) == 0
    eventually(lambda: node.model(digest).get("state") == "Ready", "the status, at the same time")
    node.plugin._reporter.stop()
    return digest


def assert_starts_at_once(node, digest, files=FILES):
    assert run(node, "verify", digest) == 0
    assert node.publish(digest, "next") == ("OK", "")
    assert read_files(node.tree(digest)) == files


@pytest.mark.parametrize("plugin", ["runs", "is down"])
@pytest.mark.parametrize("change", CHANGES)
def test_every_kind_of_damage_is_repaired(node, tmp_path, change, plugin):
    digest = imported(node, tmp_path)
    if plugin == "is down":
        node.stop()
    CHANGES[change](node.tree(digest) / "d/large")
    assert run(node, "import", tmp_path) == 0
    assert not [*node.cache.glob("imported/*"), *subfolders(node.cache / "trash")]
    if plugin == "is down":
        node.start()
    assert_starts_at_once(node, digest)


@pytest.mark.parametrize("found_by", ["import", "a mount"])
def test_only_an_import_over_a_damaged_copy_is_reported_as_a_repair(
    node, tmp_path, capsys, found_by
):
    digest = imported(node, tmp_path)
    DAMAGES["size"](node.tree(digest) / "d/large")
    if found_by == "a mount":
        assert node.publish(digest)[0] == "ABORTED"
    assert run(node, "import", tmp_path) == run(node, "import", tmp_path) == 0
    said = capsys.readouterr().out.replace(f"{digest}: ", "").splitlines()
    assert said == ["imported", "imported, replacing a damaged copy", "imported"]


def test_an_intact_model_is_left_alone(node, tmp_path):
    digest = imported(node, tmp_path)
    node.mount(digest)
    before = node.tree(digest).stat()
    assert run(node, "import", tmp_path) == 0
    assert node.tree(digest).stat().st_ino == before.st_ino
    assert node.metric(DAMAGED) == 0


@pytest.mark.parametrize("first", [[], ["verify"], ["verify", "--repair"]], ids=" ".join)
@pytest.mark.parametrize("case", ["mounted", "a large file", "no hard links"])
def test_a_model_that_fills_the_disk_is_repaired(node, tmp_path, monkeypatch, case, first):
    def usage(*_):
        sizes = {path.stat().st_ino: path.stat().st_size for path in node.cache.rglob("*")}
        return FilesystemUsage(720_000, sum(sizes.values()))

    files = dict(FILES)
    if case == "no hard links":
        files["m.onnx"] = b"1"
    digest = imported(node, tmp_path, files)
    if case == "mounted":
        node.mount(digest)
        node.stop()  # the command sees no mounts, so the plugin's records must protect the Pod
    damaged = "other" if case == "a large file" else "d/small"
    DAMAGES["silent rot"](node.tree(digest) / damaged)
    if first:
        assert run(node, *first) == ("--repair" not in first)
    monkeypatch.setattr(KernelDisk, "usage", usage)
    assert run(node, "import", tmp_path) == 0
    assert read_files(node.tree(digest)) == files
    assert len([*node.cache.glob("trash/*/tree/other")]) == (case == "mounted")


def test_a_damaged_revision_that_a_pod_mounts_shares_its_intact_files(node, tmp_path, monkeypatch):
    mounted = imported(node, tmp_path / "first")
    files = FILES | {"d/small": b"revised"}
    digest = manifest_of(files).digest
    export = write_export(tmp_path / "second", files)
    assert run(node, "import", export) == 0
    node.mount(mounted)
    for each in (mounted, digest):
        DAMAGES["silent rot"](node.tree(each) / "d/large")
    assert run(node, "verify", "--repair") == 0
    assert run(node, "gc", "--remove", digest) == 0
    node.stop()
    monkeypatch.setattr(KernelDisk, "usage", lambda *_: FilesystemUsage(900_000, 600_005))
    assert run(node, "import", export) == 0
    assert read_files(node.tree(digest)) == files


def test_a_model_that_is_removed_before_the_import_ends_fails_it(node, tmp_path, monkeypatch):
    """`import` fails if its first model has left the cache by the time that the last one is done.

    A later model can take hours, and fill the disk so that the plugin collects the first.
    """
    imported(node, tmp_path)
    lines = []

    def say(line):
        lines.append(line.split(": ", 1))
        if len(lines) == 2:
            assert run(node, "gc", "--remove", lines[0][0]) == 0

    monkeypatch.setattr(import_, "say", say)
    assert run(node, "import", write_export(tmp_path, {"second": b"model"})) == 1
    (first, _), _, (digest, result) = lines
    assert digest == first
    assert result.startswith("not imported, it was removed or damaged")


def test_an_unreadable_copy_stays_until_its_replacement_is_complete(node, tmp_path, monkeypatch):
    digest = imported(node, tmp_path)
    read = comparing._read
    bad = (node.tree(digest) / "other").stat()

    def failing(file, buffer):
        if os.path.samestat(bad, os.fstat(file.fileno())):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(file, buffer)

    monkeypatch.setattr(comparing, "_read", failing)
    (tmp_path / hex_of(digest) / "tree/other").unlink()
    assert run(node, "import", tmp_path) == 1
    assert node.tree(digest).exists()
    assert run(node, "import", write_export(tmp_path, FILES)) == 0
    assert_starts_at_once(node, digest)


def test_a_copy_that_cannot_be_discarded_fails_the_command(node, tmp_path, monkeypatch, capsys):
    digest = imported(node, tmp_path)
    DAMAGES["content"](node.tree(digest) / "other")
    with monkeypatch.context() as patch:
        patch.setattr(trash, "move_to_trash", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        assert run(node, "import", tmp_path) == 1
        assert run(node, "verify", "--repair") == 1
    assert "not imported, a tree cannot be moved to the trash: full" in capsys.readouterr().out
    assert run(node, "import", tmp_path) == 0
    assert_starts_at_once(node, digest)


def test_a_damaged_copy_is_removed_by_its_short_digest(node, tmp_path, capsys):
    digest = imported(node, tmp_path)
    DAMAGES["content"](node.tree(digest) / "d/small")
    assert [run(node, "verify", *flag, digest[:19]) for flag in ([], [], ["--repair"])] == [1, 1, 0]
    assert run(node, "gc", "--remove", digest[:19]) == 0
    assert f"remove {digest} damaged tree, 585.9 KiB" in capsys.readouterr().out
    assert not node.cache_holds("other")


@pytest.mark.parametrize("damage", ["", "silent rot", "missing file", "marker"])
@pytest.mark.parametrize("first", ["the plugin", "import"])
def test_an_import_that_an_earlier_release_left_is_published_only_if_intact(
    node, tmp_path, first, damage
):
    digest = imported(node, tmp_path)
    node.stop()
    waiting = node.tree(digest).parent.rename(node.cache / "imported" / hex_of(digest))
    if damage:
        DAMAGES[damage](waiting / "tree/d/large")
    if first == "import":
        assert run(node, "import", tmp_path) == 0
    node.start()
    if damage and first == "the plugin":
        assert node.publish(digest)[0] == "ABORTED"
        assert run(node, "import", tmp_path) == 0
    assert not [*node.cache.glob("imported/*")]
    assert_starts_at_once(node, digest)


def test_a_mount_that_waits_for_a_stuck_download_ends_with_the_import(node, tmp_path):
    digest = node.start_blocked_download()
    seconds_left = Mock(return_value=100)
    with ThreadPoolExecutor() as pool:
        call = pool.submit(node.plugin._attempts.wait, digest, seconds_left)
        try:
            eventually(lambda: seconds_left.called, "the wait")
            assert (
                run(node, "import", write_export(tmp_path, node.hub.repositories["org/name"])) == 0
            )
            eventually(call.done, "the end of the wait")
        finally:
            node.plugin._attempts.release_waiters()
