"""A file that is restarted, or that changes while it is read, is never verified wrongly."""

import errno
import io
import os
import shutil
from unittest.mock import Mock

import pytest

from gpustack_delivery.store.checks.comparing import READ_BYTES, compare, restore_permissions
from gpustack_delivery.store.incoming.file import IncomingFile
from tests.unit.store.ingesting import CHECKPOINT, HASHING, PIECE, Folder, noise

CONTENT = noise(2 * CHECKPOINT)


@pytest.fixture
def folder(tmp_path):
    """Return a folder in which an earlier ingest has left half of its one file."""
    folder = Folder(tmp_path, {"f": CONTENT})
    with folder.open() as ingest:
        folder.send(ingest, "f", 0, CHECKPOINT)
    return folder


def test_a_copy_starts_from_the_beginning_and_counts_only_if_complete(folder):
    entry = folder.entries["f"]
    with folder.open() as ingest:
        assert not ingest.copy(entry, io.BytesIO(CONTENT[:-1]).readinto)
        assert ingest.missing() == {entry: 0}
        assert ingest.copy(entry, io.BytesIO(CONTENT).readinto)
        with pytest.raises(ValueError, match="verified already"):
            folder.send(ingest, "f")
    assert folder.complete() == folder.files


def test_a_leftover_part_file_beside_the_verified_file_is_deleted(folder):
    part = folder.part("f")
    shutil.copy(part, folder.path / "kept")
    with folder.open() as ingest:
        folder.send(ingest, "f", CHECKPOINT)
    (folder.path / "kept").rename(part)
    assert folder.offsets() == {}
    assert not part.exists()


def test_a_file_that_cannot_be_truncated_to_its_checkpoint_does_not_resume(folder, monkeypatch):
    """Some FUSE mounts of buckets cannot truncate, so the file is downloaded from its start."""
    assert folder.offsets() == {"f": CHECKPOINT}
    with folder.part("f").open("ab") as part:
        part.write(b"never synced")
    monkeypatch.setattr(os, "truncate", Mock(side_effect=OSError(errno.EOPNOTSUPP, "")))
    assert folder.offsets() == {"f": 0}
    assert folder.complete() == folder.files


@pytest.mark.parametrize("stage", ["append_next", "hash_next"])
def test_a_file_that_is_discarded_between_two_stages_goes_no_further(tmp_path, stage):
    folder = Folder(tmp_path, {"f": CONTENT[:PIECE]})
    file = IncomingFile(folder.entries["f"], tmp_path / "f.part", folder.workers, Mock())
    assert file.add(0, folder.workers.buffers.take(PIECE), PIECE)
    if stage == "hash_next":
        file.append_next()
    assert file.discard()
    assert getattr(file, stage)() in {False, (False, False)}
    assert file.hashed_bytes == 0
    assert not file.accept()
    assert not file.path.exists()


def test_a_file_whose_sync_has_failed_is_never_finished(tmp_path):
    """After one failed fsync, a second `finish` of the file fails too.

    Linux reports a lost page once, so the second sync would succeed.
    """
    folder = Folder(tmp_path, {"f": CONTENT[:PIECE]})
    file = IncomingFile(folder.entries["f"], tmp_path / "f.part", folder.workers, Mock())
    file.add(0, folder.workers.buffers.take(PIECE), PIECE)
    file.append_next()
    folder.disk.sync_file = Mock(side_effect=[OSError(errno.EIO, "lost"), None])
    for message in ("lost", "has failed before"):
        with pytest.raises(OSError, match=message):
            file.finish(Mock(), tmp_path / "verified")
    file.stop()
    assert not list(tmp_path.iterdir())


def test_a_file_that_shrinks_while_it_is_hashed_differs(tmp_path):
    path = tmp_path / "f"
    content = noise(READ_BYTES + 1)
    path.write_bytes(content)
    entry = Folder(tmp_path, {"f": content}).entries["f"]
    judgement = compare(path, entry, HASHING, hashed=lambda _: os.truncate(path, 0))
    assert "does not have" in judgement.reason


def test_a_read_error_is_raised_and_not_taken_for_wrong_content(tmp_path, monkeypatch):
    class Failing(io.FileIO):
        readinto = Mock(side_effect=[OSError(errno.EIO, "failed"), 0])

    (tmp_path / "f").write_bytes(CONTENT)
    monkeypatch.setattr(os, "fdopen", lambda descriptor, *_, **__: Failing(descriptor))
    with pytest.raises(OSError, match="failed"):
        compare(tmp_path / "f", Folder(tmp_path, {"f": CONTENT}).entries["f"], HASHING)


def test_the_mode_of_a_file_that_was_swapped_in_is_not_changed(tmp_path):
    """`restore_permissions` refuses a file that was replaced after it was checked.

    The file that was swapped in could be a hard link to a private file.
    """
    for name in ("checked", "private"):
        (tmp_path / name).touch(0o600)
    with pytest.raises(OSError, match="replaced while it was checked"):
        restore_permissions(tmp_path / "private", (tmp_path / "checked").stat())
    assert (tmp_path / "private").stat().st_mode & 0o777 == 0o600
