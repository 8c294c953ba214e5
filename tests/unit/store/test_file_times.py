"""A model's files have the same times on every node, and the checks for damage lose nothing."""

import os
import shutil
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.host import kernel
from gpustack_delivery.store.file_times import set_time
from spec_tests.waiting import eventually
from tests.unit.node.harness import read_files
from tests.unit.node.test_scrubber import decay
from tests.unit.store.ingesting import Folder, noise
from tests.unit.store.media.exports import write_export
from tests.unit.store.test_healing import restart_with_marker
from tests.unit.store.test_sharing import add, refuse

MODEL = {
    "model.xml": noise(9000),
    "model.bin": noise(9000, 1),
    "d/tokenizer": noise(9000, 2),
    "code.py": b"a = 1",
    "empty": b"",
}
TUNED = MODEL | {"model.bin": noise(9000, 3), "code.py": b"a = 2"}


def seconds(folder):
    return {name: int((folder / name).stat().st_mtime) for name in MODEL}


def elsewhere(path, files):
    """Return the tree that another node has made of these files."""
    Folder(path, files).complete()
    return path / "tree"


@pytest.fixture(params=["hard link", "reflink", "copy"])
def sharing(request, monkeypatch):
    """Give the filesystem only one way to share a file. A reflink looks like a copy."""

    def clone(reader, writer):
        os.write(writer, os.read(reader, 1 << 20))

    monkeypatch.setattr(kernel, "reflink", clone if request.param == "reflink" else refuse)
    if request.param == "copy":
        monkeypatch.setattr(os, "link", refuse)


@pytest.mark.usefixtures("sharing")
def test_times_do_not_depend_on_how_a_model_has_come(node, tmp_path):
    """The model is imported, its next revision reuses files, and that is mounted by its name."""
    export = write_export(tmp_path / "export", MODEL)
    node.start()
    assert main(["import", str(export), "--cache-root", str(node.cache)]) == 0
    (imported,) = node.cache.glob("published/*/tree")
    tuned = add(node, "tuned", TUNED)
    view = add(node, "by-name", TUNED, "HuggingFaceCache")
    assert sorted(node.hub.fetched) == ["code.py", "model.bin"]
    assert seconds(imported) == seconds(elsewhere(tmp_path / "1", MODEL))
    assert seconds(tuned) == seconds(view) == seconds(elsewhere(tmp_path / "2", TUNED))
    node.mount(f"sha256:{tuned.parent.name}", "again", name="by-name", layout="HuggingFaceCache")
    assert not list(node.cache.glob("published/*/views/*-1"))


def test_other_content_has_another_time_and_so_has_the_graph_of_other_weights(tmp_path):
    first = elsewhere(tmp_path / "1", MODEL)
    before, after = seconds(first), seconds(elsewhere(tmp_path / "2", TUNED))
    assert {name for name in MODEL if before[name] == after[name]} == {"d/tokenizer", "empty"}
    assert max(before.values()) < tmp_path.stat().st_mtime - 86_400
    with zipfile.ZipFile(tmp_path / "model.zip", "w") as archive:  # refuses a date before 1980
        for name in MODEL:
            archive.write(first / name)


@pytest.mark.parametrize("place", ["tree", "view", "tree of 0.1.0"])
@pytest.mark.parametrize("replacement", ["another file", "another node's decayed copy"])
def test_a_file_that_is_replaced_with_its_time_is_not_mounted(
    node, tmp_path, monkeypatch, place, replacement
):
    monkeypatch.setattr(kernel, "reflink", refuse)
    monkeypatch.setattr(os, "link", refuse)
    layout = "HuggingFaceCache" if place == "view" else ""
    node.start()
    folder = add(node, "qwen", MODEL, layout)
    node.wait_for_attempts()
    (marker,) = node.cache.glob("published/*/marker")
    digest = f"sha256:{marker.parent.name}"
    if place == "tree of 0.1.0":
        for name in MODEL:
            os.utime(folder / name, (1.7e9, 1.7e9))
        restart_with_marker(node, digest, timesChecksum=0)
    tick, sealed_ns = tmp_path / "tick", marker.stat().st_ctime_ns
    eventually(lambda: tick.touch() or tick.stat().st_ctime_ns > sealed_ns, "the kernel's tick")
    other = elsewhere(tmp_path / "other", MODEL)
    decay(other / "model.bin", bytes(9000))
    source = other / ("model.xml" if replacement == "another file" else "model.bin")
    shutil.copy2(source, folder / "model.bin")
    node.mount(digest, "next", layout=layout)
    assert read_files(folder) == MODEL


def test_a_link_to_a_tree_of_an_earlier_release_leaves_its_time_alone(node, monkeypatch):
    monkeypatch.setattr(kernel, "reflink", refuse)
    node.start()
    old = add(node, "old", MODEL)
    os.utime(old / "d/tokenizer", (1.7e9, 1.7e9))
    assert add(node, "new", TUNED).joinpath("d/tokenizer").samefile(old / "d/tokenizer")
    assert seconds(old)["d/tokenizer"] == 1.7e9


def test_a_filesystem_of_whole_seconds_keeps_real_times(tmp_path, monkeypatch):
    """Two nodes' copies would there have exactly the same time."""
    file = tmp_path / "model.bin"
    file.touch()
    before = file.stat()
    whole = SimpleNamespace(st_nlink=1, st_ctime_ns=1_700_000_000 * 10**9, st_atime_ns=0)
    monkeypatch.setattr(Path, "lstat", lambda _: whole)
    entry = ManifestEntry(file.name, 0, f"sha256:{'0' * 64}")
    set_time(file, entry, Manifest.of([entry]))
    assert file.stat().st_mtime_ns == before.st_mtime_ns
