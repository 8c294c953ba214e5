"""Each download attempt takes over the files of the previous one."""

import gc
import os
import weakref
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from gpustack_delivery.store.layout import CacheRoot, hex_of
from gpustack_delivery.store.partials import Partials
from tests.unit.store.ingesting import PIECE, Folder, noise


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    """Return a test model with one large and one small file."""
    return Folder(tmp_path / "unused", {"large": noise(3 * PIECE), "small": b"small"})


@pytest.fixture
def partials(tmp_path: Path, folder: Folder) -> Partials:
    """Return the partials of an empty cache."""
    return Partials(CacheRoot(tmp_path, folder.disk), folder.workers)


@pytest.mark.parametrize("name", ["", "1"], ids=["the digest", "the next attempt"])
def test_a_symlink_is_not_followed(
    tmp_path: Path, folder: Folder, partials: Partials, name: str
) -> None:
    """A symlink in place of a partial's folder does not lead the next attempt outside the cache."""
    outside = tmp_path / "outside"
    digest = folder.manifest.digest
    link = tmp_path / "partial" / hex_of(digest) / name
    outside.mkdir()
    link.parent.mkdir(parents=True)
    link.symlink_to(outside)
    with partials.begin(digest, 0) as workspace:
        assert not workspace.path.resolve().is_relative_to(outside)


def test_the_size_follows_a_download_and_is_scanned_once_after_it(
    folder: Folder, partials: Partials, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = folder.manifest.digest
    for number in (1, 2):
        with (
            partials.begin(digest, 0) as workspace,
            partials.ingest(workspace, folder.manifest, cancelled=bool) as ingest,
        ):
            folder.send(ingest, "large", (number - 1) * PIECE, number * PIECE)
            assert workspace.number == number
            assert partials.sizes() == {digest: 3 * PIECE}
        assert partials.sizes() == {digest: number * PIECE}
    ended = weakref.ref(ingest)
    del ingest
    gc.collect()
    assert ended() is None
    monkeypatch.delattr("gpustack_delivery.store.partials.walk")
    assert partials.sizes() == {digest: 2 * PIECE}


def test_only_an_unfinished_import_is_ever_abandoned(tmp_path: Path, partials: Partials) -> None:
    """Cleanup deletes an old `.part` import, but keeps a finished one that awaits publication."""
    finished, unfinished = (tmp_path / "imported" / f"{'0' * 64}{end}" for end in ("", ".part"))
    for path in (finished, unfinished):
        path.mkdir(parents=True)
        os.utime(path, (0, 0))
    partials.tidy_imports()
    assert finished.exists()
    assert not unfinished.exists()


def test_the_plugins_own_cleanup_is_not_taken_for_an_import(
    partials: Partials, folder: Folder
) -> None:
    digest = folder.manifest.digest
    partials._root.import_of(digest).mkdir(parents=True)
    with ThreadPoolExecutor() as pool, partials._idle_import(digest):
        answer = pool.submit(partials.is_imported, digest)
        wait([answer], timeout=0.2)
    assert not answer.result()
