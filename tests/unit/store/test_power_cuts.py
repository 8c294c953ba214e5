"""A power cut can undo an unsynced rename or deletion, which must not make wrong bytes count."""

import shutil
from dataclasses import replace

import pytest

from gpustack_delivery.store.incoming.file import IncomingFile
from gpustack_delivery.store.workers import Workers
from spec_tests.waiting import eventually
from tests.unit.store.ingesting import CHECKPOINT, PIECE, Folder, noise, put

FILES = {"w/large": noise(3 * CHECKPOINT)}


def test_a_checkpoint_is_not_applied_to_discarded_content_that_a_power_cut_restores(tmp_path):
    folder = Folder(tmp_path, FILES)
    with folder.open() as ingest:
        put(ingest, folder.entries["w/large"], 0, bytes(PIECE))
    first = folder.part("w/large")
    with folder.open() as ingest:
        folder.send(ingest, "w/large", PIECE)
        eventually(ingest.take_mismatches)
        folder.send(ingest, "w/large", 0, PIECE)
    first.write_bytes(bytes(PIECE))
    assert folder.offsets() == {"w/large": PIECE}
    assert folder.complete() == FILES


def test_a_sealed_file_is_hashed_and_kept(tmp_path):
    """A finished, unpublished file is kept although a power cut brings its old checkpoint back."""
    folder = Folder(tmp_path / "1", FILES)
    with folder.open() as ingest:
        folder.send(ingest, "w/large", 0, PIECE)
    shutil.copytree(folder.state.path, tmp_path / "state", ignore=shutil.ignore_patterns("*.part"))
    folder.complete()
    (tmp_path / "state").rename(folder.state.path)
    assert folder.offsets() == {}


def test_another_revision_keeps_only_the_files_that_are_the_same_in_both(tmp_path):
    """A download that finds another revision's leftovers keeps only the files with the same hash.

    `pull` reuses another revision's partial by renaming it, and a power cut may undo that.
    """
    kept = {"same": b"same"}
    first = Folder(tmp_path, FILES | kept)
    second = Folder(tmp_path, {"w/large": FILES["w/large"][::-1]} | kept)
    with second.open() as ingest:
        second.send(ingest, "w/large")
        second.send(ingest, "same")
    assert first.offsets() == {"w/large": 0}
    assert first.complete() == FILES | kept


@pytest.mark.parametrize("short_by", [0, 1000])
def test_checkpoints_of_a_large_file_are_at_most_64_mib_apart(tmp_path, short_by):
    folder = Folder(tmp_path, FILES)
    workers = Workers(folder.disk, folder.workers.clock)
    entry = replace(folder.entries["w/large"], size_bytes=100 << 30)
    file = IncomingFile(entry, tmp_path / "part", workers, lambda _: None)
    size = workers.buffer_bytes - short_by
    while not file.offer_checkpoint() and file.hashed_bytes < 130 << 20:
        file.add(file.hashed_bytes, workers.buffers.take(size), size)
        file.append_next()
        file.hash_next()
    file.discard()
    assert (64 << 20) - workers.buffer_bytes < file.hashed_bytes <= 64 << 20
