"""A name that was changed and not synced may come back, and must not vouch for other bytes."""

from __future__ import annotations

from pathlib import Path

import pytest

from gpustack_delivery.store.ingest import hand_over
from spec_tests.waiting import eventually
from tests.unit.store.ingesting import CHECKPOINT, PIECE, Folder, noise, put

FILES = {"w/large": noise(3 * CHECKPOINT)}


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    """Return an empty directory for FILES."""
    return Folder(tmp_path / "1", FILES)


def test_a_checkpoint_is_not_applied_to_the_try_before(folder: Folder) -> None:
    """Both tries have one name, and the first was deleted for its wrong bytes."""
    entry, path = folder.entries["w/large"], folder.incoming / "w/large"
    with folder.open() as ingest:
        put(ingest, entry, 0, bytes(PIECE))
    wrong = path.read_bytes()
    with folder.open() as ingest:
        folder.send(ingest, "w/large", PIECE)
        eventually(ingest.take_mismatches)
        folder.disk.synced.clear()
        folder.send(ingest, "w/large", 0, PIECE)
    if path.parent not in folder.disk.synced:
        path.write_bytes(wrong)
    assert folder.complete() == FILES


def begin(folder: Folder) -> tuple[Path, bytes]:
    """Leave a piece of the file; return its checkpoint's path and content."""
    with folder.open() as ingest:
        folder.send(ingest, "w/large", 0, PIECE)
    (checkpoint,) = folder.path.glob("state/*.json")
    return checkpoint, checkpoint.read_bytes()


def test_a_file_that_is_handed_over_is_hashed_and_kept(folder: Folder, tmp_path: Path) -> None:
    """A kill right after its move to `verified` has left its checkpoint."""
    checkpoint, record = begin(folder)
    with folder.open() as ingest:
        folder.send(ingest, "w/large", PIECE)
    checkpoint.write_bytes(record)
    moved = Folder(tmp_path / "2", FILES | {"new": b"x"})
    hand_over(folder.path, moved.path, folder.disk)
    assert moved.offsets() == {"new": 0}


def test_a_sealed_file_is_hashed_and_kept(folder: Folder) -> None:
    """The power fails when `verified` has become `tree`."""
    checkpoint, record = begin(folder)
    with folder.open() as ingest:
        folder.disk.synced.clear()
        folder.finish(ingest)
    if checkpoint.parent not in folder.disk.synced:
        checkpoint.parent.mkdir()
        checkpoint.write_bytes(record)
    assert folder.offsets() == {}


def test_files_of_the_next_revision_do_not_count_for_the_one_before(
    folder: Folder, tmp_path: Path
) -> None:
    """Only the name of a directory says for which manifest its files are verified."""
    begin(folder)
    moved = Folder(tmp_path / "2", {"w/large": FILES["w/large"][::-1]})
    folder.disk.synced.clear()
    hand_over(folder.path, moved.path, folder.disk)
    with moved.open() as ingest:
        moved.send(ingest, "w/large")
    if tmp_path not in folder.disk.synced:
        moved.path.rename(folder.path)
    assert folder.complete() == FILES
