"""node-store#download-and-verification: nothing unverified or unfinished is ever mounted."""

from __future__ import annotations

import errno
import hashlib
from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import Flip, Stall
from emulator.hubs.wrong_answers import Rewrite, Status
from spec_tests.conditions import failed, stalled
from spec_tests.contract import large, one_file
from spec_tests.judging import ADDITION, WITH_ADDITION, judging
from spec_tests.nodes import remove_files
from spec_tests.observe import files_containing, overwrite
from spec_tests.scenario import World
from spec_tests.targets import Inapplicable
from spec_tests.worlds import TINY

MODEL: Final = "model.safetensors"


def assert_discarded(world: World, content: bytes) -> None:
    """Check that the cache loses a file, by a part of its content."""
    world.until(
        lambda: not files_containing(world.node.cache_root, content), "the file is discarded"
    )


CORRUPTIONS: Final = {
    "a flipped byte of an LFS file": (MODEL, Flip(offset=123_456)),
    "a flipped byte of a git file": ("tokenizer/vocab.txt", Flip(offset=77)),
}


@pytest.mark.rule("NS-DL-16", "NS-FR-04", "NS-FR-07")
@pytest.mark.parametrize("name", CORRUPTIONS)
def test_a_file_that_does_not_match_is_discarded(world: World, name: str) -> None:
    """A wrong hash or size fails the attempt as IntegrityMismatch, and the file is not kept."""
    path, fault = CORRUPTIONS[name]
    world.hub.faults.add(fault, path=path)
    artifact = world.artifact()
    call = world.node.call(artifact)
    world.node.publish(call)
    assert failed(world, artifact)["reason"] == "IntegrityMismatch"
    answer = world.node.publish(call)
    assert not answer.ok
    with judging("NS-FR-07"):
        assert "IntegrityMismatch" in answer.message
    content = TINY.contents()[path]
    assert_discarded(world, content[-40:])
    assert world.node.mounted(call) == []


def one_byte_more(entries: Any) -> Any:
    """Return a listing that says of the weights that they are one byte larger than they are."""
    return [
        entry | {"size": entry["size"] + 1, "lfs": entry["lfs"] | {"size": entry["size"] + 1}}
        if entry["path"] == MODEL
        else entry
        for entry in entries
    ]


@pytest.mark.rule("NS-DL-16", "NS-FR-04")
def test_a_file_of_another_size_is_discarded(world: World) -> None:
    """A file whose hash is right and whose size is not the listed one does not match either."""
    world.hub.faults.add(Rewrite(one_byte_more), at="tree")
    listed = TINY.manifest.replace(b" 300000 ", b" 300001 ")
    artifact = world.artifact(digest="sha256:" + hashlib.sha256(listed).hexdigest())
    call = world.node.call(artifact)
    world.node.publish(call)
    assert failed(world, artifact)["reason"] == "IntegrityMismatch"
    assert_discarded(world, TINY.contents()[MODEL][-40:])


@pytest.mark.rule("NS-FR-04")
def test_a_large_file_that_does_not_match_is_discarded(world: World) -> None:
    """A file that was written while it arrived goes from the disk when its hash is wrong."""
    content = large(10, seed=9)
    tree = one_file(MODEL, content)
    artifact = world.artifact(repository=world.repository("acme/large", tree))
    world.hub.faults.add(Flip(offset=9 * 2**20), path=MODEL)
    world.node.publish(world.node.call(artifact))
    assert failed(world, artifact)["reason"] == "IntegrityMismatch"
    assert_discarded(world, content[1000:1040])


@pytest.mark.rule("NS-DL-16")
def test_a_recovered_hub_delivers_after_the_backoff(world: World) -> None:
    """What was refused once is fetched again, verified and mounted."""
    rule = world.hub.faults.add(Flip(offset=1000), path=MODEL)
    artifact = world.artifact()
    call = world.node.call(artifact)
    world.node.publish(call)
    failed(world, artifact)
    world.hub.faults.remove(rule)
    world.advance(61)
    world.node.mount(artifact)
    assert world.node.read_all(call) == TINY.contents()


@pytest.mark.rule("NS-DL-17")
def test_nothing_is_read_back_to_verify(world: World) -> None:
    """A byte that changes on disk after it arrived does not affect verification.

    This is no promise of the contract. It is the one way to see from outside that the hash was
    taken of what arrived, and not of what was read back.
    """
    content = large(200, seed=4)
    tree = one_file(MODEL, content)
    artifact = world.artifact(repository=world.repository("acme/large", tree))
    world.hub.faults.add(Stall(offset=150 * 2**20), path=MODEL)
    call = world.node.call(artifact)
    world.node.publish(call)
    stalled(world)
    world.advance(1)
    mark = 10 * 2**20
    partials = files_containing(world.node.cache_root, content[mark : mark + 4096])
    if len(partials) != 1:
        raise Inapplicable("the received bytes are not in one file of the cache")
    overwrite(partials[0], mark, bytes([content[mark] ^ 0xFF]))
    world.hub.faults.clear()
    world.node.mount(artifact)
    assert world.node.read_all(call)[MODEL][mark] == content[mark] ^ 0xFF


@pytest.mark.rule("NS-DL-19")
@WITH_ADDITION
def test_files_and_marker_are_synced_before_the_rename(world: World, *, addition: bool) -> None:
    """Every file, and a marker naming the digest, is made durable under the unpublished name."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    published = world.node.tree(call)
    before = [
        sync
        for sync in world.node.disk.syncs
        if sync.operation == "sync_file" and not sync.path.is_relative_to(published)
    ]
    for path in TINY.contents():
        info = (published / path).stat()  # it may have had any name when it was synced
        assert (info.st_ino, info.st_size) in {sync.file for sync in before}, f"{path} unsynced"
    # A marker may be written under another name first; it keeps the beginning of its own.
    beside = tuple(path.name for path in world.node.markers(call, artifact))
    assert any(sync.path.name.startswith(beside) for sync in before), "the marker is not durable"
    if addition:
        folders = [s.path for s in world.node.disk.syncs if s.operation == "sync_directory"]
        assert any(map(published.is_relative_to, folders)), "the rename is not durable"


@pytest.mark.rule("NS-DL-19")
@pytest.mark.parametrize("operation", ["sync_file", pytest.param("sync_directory", marks=ADDITION)])
def test_a_sync_that_fails_publishes_nothing(world: World, operation: str) -> None:
    """Whichever sync fails, the tree is not mounted; when the disk works again it is."""
    world.hub.faults.add(Stall(offset=1000), path=MODEL)
    artifact = world.artifact()
    call = world.node.call(artifact)
    world.node.publish(call)
    stalled(world)
    world.node.disk.fail(operation, errno.EIO, below=world.node.cache_root, times=1)
    world.hub.faults.clear()
    failed(world, artifact)
    assert not world.node.publish(call).ok
    assert world.node.mounted(call) == []
    world.node.disk.heal()
    world.advance(61)
    world.node.mount(artifact)
    assert world.node.read_all(call) == TINY.contents()


@pytest.mark.rule("NS-DL-19")
@pytest.mark.parametrize("offset", [0, 1, 150_000, 299_999])
def test_a_killed_plugin_leaves_nothing_mountable(world: World, offset: int) -> None:
    """A plugin that dies in the middle publishes nothing; its successor finishes the work."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=offset), path=MODEL)
    call = world.node.call(artifact)
    world.node.publish(call)
    stalled(world)
    world.node.kill_plugin()
    world.node.start_plugin()
    world.advance(5)
    assert not world.node.publish(call).ok, "what was never finished is mounted"
    world.hub.faults.clear()
    world.node.mount(artifact)
    assert world.node.read_all(call) == TINY.contents()


@pytest.mark.rule("NS-DL-20")
def test_a_tree_without_its_marker_is_not_mounted(world: World) -> None:
    """A published tree whose marker is removed is not mounted."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    found = world.node.markers(call, artifact)
    if not found:
        raise Inapplicable("the plugin keeps no marker file with the digest for the test to delete")
    assert world.node.unpublish(call).ok
    world.node.stop_plugin()
    remove_files(found)
    world.hub.faults.add(Status(503), at="any", path="*")  # so that nothing is delivered again
    world.node.start_plugin()
    for _ in range(5):  # a plugin that has just started may return retryable errors first
        assert not world.node.publish(call).ok
        world.advance(1)
    assert world.node.mounted(call) == []
