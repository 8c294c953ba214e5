"""How `pull` fills a user's folder beside other pulls, and on filesystems that misbehave."""

import errno
import io
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.host import kernel
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import encode_listing
from gpustack_delivery.store.media import plain_folders
from gpustack_delivery.store.media.folder_lock import LOCK
from gpustack_delivery.store.media.format import LISTING
from gpustack_delivery.store.media.plain_folders import (
    Filler,
    copy_if_matching,
    fill_folder,
    fill_medium,
)
from gpustack_delivery.store.media.pull_records import record_of
from tests.unit.node.harness import read_files
from tests.unit.store.ingesting import CHECKPOINT, HASHING, Folder, noise

FILES = {"a": b"first", "d/b": b"second"}


@pytest.fixture
def model(tmp_path):
    """Return a two-file test model, whose `path` is the folder to pull into."""
    return Folder(tmp_path / "out", FILES)


def pull(model, fill=fill_folder, meanwhile=lambda: None):
    def download(ingest):
        for entry in ingest.missing():
            assert ingest.copy(entry, io.BytesIO(model.files[entry.path]).readinto)
        meanwhile()

    fill(model.path, model.manifest, Filler(model.workers, download, Mock(), "a", overwrite=False))


def pulled(model):
    found = read_files(model.path)
    del found[record_of(model.path, "a").name]
    return found


def work_folder(model):
    return model.path / f".pull-{hex_of(model.manifest.digest)}"


def test_a_model_that_contains_the_lock_file_is_refused(tmp_path):
    """`pull` refuses a model with a file named like its own lock file, which it would delete."""
    with pytest.raises(ConfigurationError, match=f"--ignore {LOCK}"):
        pull(Folder(tmp_path, {LOCK: b"1"}))
    assert not list(tmp_path.iterdir())


def test_what_a_pull_has_left_after_its_last_file_is_deleted(model):
    pull(model)
    work_folder(model).mkdir()
    pull(model, meanwhile=pytest.fail)
    assert not work_folder(model).exists()


def test_another_users_unfinished_pull_is_not_written_to(model, monkeypatch):
    work_folder(model).mkdir(parents=True)
    monkeypatch.setattr(os, "access", lambda path, _: path != work_folder(model))
    seen = []
    pull(model, meanwhile=lambda: seen.append(list(work_folder(model).iterdir())))
    assert seen == [[]]
    assert pulled(model) == FILES


def test_a_filesystem_that_tells_no_usage_is_written(model):
    model.disk.fail_usage = True
    pull(model)
    assert pulled(model) == FILES


def test_a_right_file_that_appears_during_the_download_is_accepted(model):
    pull(model, meanwhile=lambda: (model.path / "a").write_bytes(FILES["a"]))
    assert pulled(model) == FILES


def test_another_pull_may_write_the_same_listing_first(model, monkeypatch):
    write = plain_folders._write
    listing = encode_listing(model.manifest)

    def write_second(path, *arguments, **options):
        path.write_bytes(listing)
        write(path, *arguments, **options)

    monkeypatch.setattr(plain_folders, "_write", write_second)
    pull(model, fill_medium)
    assert (model.path / hex_of(model.manifest.digest) / LISTING).read_bytes() == listing


def test_a_wrong_copy_on_another_disk_never_gets_the_files_name(model, monkeypatch):
    monkeypatch.setattr(kernel, "rename_no_replace", Mock(side_effect=OSError(errno.EXDEV, "")))
    monkeypatch.setattr(shutil, "copyfile", lambda _, target: Path(target).write_bytes(b"wrong"))
    with pytest.raises(HostError, match=r"the copy of 'a' in .* is wrong"):
        pull(model)
    assert set(model.path.iterdir()) == {
        model.path / "d",
        work_folder(model),
        record_of(model.path, "a"),
    }


def test_a_users_file_that_differs_costs_no_downloaded_bytes(tmp_path):
    model = Folder(tmp_path / "work", {"f": noise(2 * CHECKPOINT)})
    model.path.mkdir()
    (tmp_path / "f").write_bytes(noise(2 * CHECKPOINT, 1))
    with model.open() as ingest:
        model.send(ingest, "f", 0, CHECKPOINT)
    with model.open() as ingest:
        copy_if_matching(tmp_path / "f", model.entries["f"], ingest, HASHING)
    assert model.offsets() == {"f": CHECKPOINT}
