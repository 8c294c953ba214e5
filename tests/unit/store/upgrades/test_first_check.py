"""Files that an earlier release corrupted with zeros are found once, and downloaded again."""

import hashlib
import json
import os
import stat
import threading
from dataclasses import replace

import pytest

from gpustack_delivery.store.checks import comparing, tree_check
from gpustack_delivery.store.upgrades import partials
from spec_tests.waiting import eventually
from tests.unit.node.harness import read_files
from tests.unit.node.test_scrubber import decay
from tests.unit.store.ingesting import Folder, noise

FILES = {"tokenizer.json": noise(10_000), "weights": noise(10_000, 1)}
SPOILED = bytes(3000) + FILES["tokenizer.json"][3000:]


@pytest.mark.parametrize(
    ("unfinished", "whole"), [("tree", "tree"), ("state/incoming", "state/verified")]
)
def test_a_partial_of_an_earlier_release_is_converted(tmp_path, monkeypatch, unfinished, whole):
    """Only large files resume from checkpoints; complete files are hashed, hard links dropped."""
    monkeypatch.setattr(partials, "AT_RISK_BYTES", 10_000)
    files = FILES | {"d/large": noise(20_000, 2), "good": b"good", "linked": noise(5000, 3)}
    folder = Folder(tmp_path / "1", files)
    with folder.open() as ingest:
        folder.send(ingest, "weights", 0, 3000)
        folder.send(ingest, "d/large", 0, 3000)
    unfinished = folder.path / unfinished
    whole = folder.path / whole
    (unfinished / "d").mkdir(parents=True)
    whole.mkdir(exist_ok=True)
    for name in ("weights", "d/large"):
        part = folder.part(name)
        key = hashlib.sha256(name.encode()).hexdigest()
        part.with_suffix(".json").rename(part.with_name(f"{key}.json"))
        os.truncate(part.rename(unfinished / name), len(files[name]))  # as it was preallocated
    (unfinished / "weights").write_bytes(bytes(3000))
    for name, content in (("good", b"good"), ("tokenizer.json", SPOILED)):
        (whole / name).write_bytes(content)
        (whole / name).chmod(0o444)
        os.utime(whole / name, (1, 1))
    (tmp_path / "other").write_bytes(files["linked"])
    for link in (whole / "linked", folder.path / "state/a.link"):
        link.hardlink_to(tmp_path / "other")
    whole.chmod(0o555)
    assert folder.offsets() == {"d/large": 3000, "weights": 0, "tokenizer.json": 0, "linked": 0}
    assert (tmp_path / "other").stat().st_nlink == 1
    assert folder.complete() == files
    assert stat.S_IMODE((folder.path / "tree/good").stat().st_mode) == 0o644


def cached_by_first_writer(node, content):
    digest = node.add_artifact(files=FILES)
    node.start()
    node.mount(digest)
    node.wait_for_attempts()
    node.stop()
    path = node.tree(digest).parent / "marker"
    marker = json.loads(path.read_text())
    del marker["writer"]
    path.write_text(json.dumps(marker))
    decay(node.tree(digest) / "tokenizer.json", content)
    node.hub.fetched.clear()
    return digest


def test_a_tree_with_zeros_is_not_mounted_again(node):
    digest = cached_by_first_writer(node, SPOILED)
    node.start()
    node.mount(digest, "u2")
    assert read_files(node.tree(digest)) == FILES
    assert node.hub.fetched == ["tokenizer.json"]


def test_a_tree_with_zeros_is_found_without_a_mount(node):
    digest = cached_by_first_writer(node, SPOILED)
    node.start()
    node.mount(node.add_artifact("new", repository="org/new"), "u2", name="new")
    assert node.tree(digest).exists()
    node.advance_until(lambda: not node.tree(digest).exists())


def test_small_files_are_hashed_on_one_thread(node, monkeypatch):
    """The small files of a model that an earlier release cached are verified on one thread.

    More threads would compete with downloads and mounts for the GIL.
    """
    digest = cached_by_first_writer(node, FILES["tokenizer.json"])
    threads = []
    monkeypatch.setattr(tree_check, "HASHERS", 16)
    monkeypatch.setattr(
        tree_check, "in_parallel", lambda *_, **more: threads.append(more["threads"])
    )
    node.start()
    node.mount(digest, "u2")
    assert threads == [1]


def test_an_intact_tree_is_hashed_once(node):
    digest = cached_by_first_writer(node, FILES["tokenizer.json"])
    node.start()
    node.mount(digest, "u2")
    eventually(lambda: '"writer"' in (node.tree(digest).parent / "marker").read_text())
    assert node.hub.fetched == []


def test_the_check_of_one_tree_holds_up_no_mount_of_another(node, monkeypatch):
    """A model mounts while another, cached by an earlier release, is still being hashed."""
    small = cached_by_first_writer(node, FILES["tokenizer.json"])
    many = node.add_artifact("many", repository="org/many", files={"slow": b"slow"})
    node.start()
    node.plugin._scrubber.stop()
    node.mount(many, "u2", name="many")
    node.wait_for_attempts()
    markers = node.plugin._cache.trees._markers
    for digest in (small, many):
        markers[digest] = replace(markers[digest], writer=1)
    began = threading.Event()
    mounted = threading.Event()
    waits = []

    def compare(path, *arguments, **more):
        if path.name == "slow":
            began.set()
            waits.append(mounted.wait(20))
        return comparing.compare(path, *arguments, **more)

    monkeypatch.setattr(tree_check, "compare", compare)
    slow = threading.Thread(target=node.mount, args=(many, "u3"), kwargs={"name": "many"})
    slow.start()
    assert began.wait(20)
    node.mount(small, "u4")
    mounted.set()
    slow.join()
    assert waits == [True]
