"""A tree as plain files in a folder that is no cache and may hold other things.

The download runs in `.pull-<hex>` inside the folder, so on its filesystem, and its files are
renamed into place once all of them are verified. A file that is in place is hashed and kept, so a
run that was cut short anywhere, or one that is repeated, fetches only what is missing. A
run for another revision takes the unfinished download over, and keeps what has the right hash.
"""

from __future__ import annotations

import io
import os
import stat
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event
from typing import Final

from gpustack_delivery.errors import ConfigurationFault, HostFault
from gpustack_delivery.store.check import compare
from gpustack_delivery.store.files import make_folders, set_mode, subdirectories, try_delete_tree
from gpustack_delivery.store.incoming import key_of
from gpustack_delivery.store.ingest import Ingest, hand_over
from gpustack_delivery.store.layout import digest_of, hex_of
from gpustack_delivery.store.markers import encode_listing
from gpustack_delivery.store.media.format import LISTING, write_medium
from gpustack_delivery.store.partials import import_lock
from gpustack_delivery.store.workers import Workers
from gpustack_delivery.vocabulary.manifest import Folders, Manifest, ManifestEntry

_UNFINISHED: Final = ".pull-"
_REQUESTED: Final = ".request-"

Fill = Callable[[Ingest], None]
"""Completes an ingest, or raises."""


def fill_folder(
    folder: Path, manifest: Manifest, workers: Workers, fill: Fill, *, overwrite: bool
) -> None:
    """Give a folder a manifest's files, and leave its other files alone.

    Raises:
        ConfigurationFault: another run has the folder, or a file of it would be replaced.
        HostFault, AttemptFault, OSError: what has arrived stays for the next run.
    """
    os.umask(umask := os.umask(0o077))  # it can only be read by setting it
    make_folders(folder, 0o777 & ~umask)
    with _locked(folder):
        missing = _missing(folder, manifest, workers)
        _check_places(folder, missing, overwrite=overwrite)
        if missing:
            # By the whole digest: what is verified there is so for this manifest only.
            work = folder / f"{_UNFINISHED}{hex_of(manifest.digest)}"
            if (earlier := _unfinished(folder, manifest)) and work not in earlier:
                hand_over(earlier[0], work, workers.disk)
            with Ingest(work, Manifest.of(missing), workers) as ingest:
                _check_space(work, ingest, workers)
                fill(ingest)
                sealed = ingest.seal(published_at=workers.clock.now())
            _move_files(sealed.directory / "tree", missing, folder, workers, umask)
        for found in _unfinished(folder, manifest):
            try_delete_tree(found)


def fill_medium(
    medium: Path, manifest: Manifest, workers: Workers, fill: Fill, *, request: str
) -> None:
    """Add a tree to a folder that `import` takes; raises as `fill_folder` does.

    Args:
        request: what was asked for. Only an unfinished download of the same request is taken
            over, since a medium holds other models too.
    """
    name, listing = hex_of(manifest.digest), encode_listing(manifest)
    note = medium / name / f"{_REQUESTED}{key_of(request)}"
    if not note.parent.exists():
        _take_over(note, manifest)
        note.parent.mkdir(parents=True, exist_ok=True)
        note.touch()
    fill_folder(medium / name / "tree", manifest, workers, fill, overwrite=True)
    for found in note.parent.glob(f"{_REQUESTED}*"):
        found.unlink(missing_ok=True)
    with write_medium(f"{medium}/") as writer:  # the slash makes any name a folder's
        writer.add(f"{name}/{LISTING}", len(listing), io.BytesIO(listing))
    for folder in (medium / name, medium):
        workers.disk.sync_directory(folder)


def _take_over(note: Path, manifest: Manifest) -> None:
    """Give a note's folder what another folder of the medium has begun under the same note."""
    for earlier in subdirectories(note.parent.parent):
        tree = earlier / "tree"
        with suppress(OSError):  # it is running, or has not begun
            if digest_of(earlier.name) and (earlier / note.name).exists():
                with import_lock(tree):
                    # Files that are in place might not belong to this revision.
                    if set(tree.iterdir()) == set(_unfinished(tree, manifest)):
                        earlier.rename(note.parent)
                        return


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    with ExitStack() as stack:
        try:
            stack.enter_context(import_lock(folder.resolve()))
        except BlockingIOError:
            raise ConfigurationFault(f"another pull into {folder} is running") from None
        yield


def _unfinished(folder: Path, manifest: Manifest) -> list[Path]:
    own = Folders(manifest.entries)
    return [
        found
        for found in subdirectories(folder)
        if found.name.startswith(_UNFINISHED)
        and digest_of(found.name.removeprefix(_UNFINISHED))
        and found.name not in own
    ]


def _check_places(folder: Path, missing: list[ManifestEntry], *, overwrite: bool) -> None:
    """Refuse now what would fail only after the download."""
    for name in _parents(missing):
        if os.path.lexists(folder / name) and not (folder / name).is_dir():
            raise ConfigurationFault(f"{folder} has a file {name!r} where the model has a folder")
    for name in (entry.path for entry in missing if os.path.lexists(folder / entry.path)):
        if stat.S_ISDIR((folder / name).lstat().st_mode):
            raise ConfigurationFault(f"{folder} has a folder {name!r} where the model has a file")
        if not overwrite:
            raise ConfigurationFault(
                f"{folder} has another {name!r}: name an empty folder, or --overwrite"
            )


def _missing(folder: Path, manifest: Manifest, workers: Workers) -> list[ManifestEntry]:
    ended = Event()

    def is_there(entry: ManifestEntry) -> bool:
        with suppress(OSError):
            return not compare(folder / entry.path, entry, workers.hashing, ended.is_set)
        return False

    with ThreadPoolExecutor() as pool:
        try:
            there = list(pool.map(is_there, manifest.entries))
        finally:
            ended.set()  # Ctrl-C does not wait for the rest of a large file
    return [entry for entry, found in zip(manifest.entries, there, strict=True) if not found]


def _check_space(work: Path, ingest: Ingest, workers: Workers) -> None:
    usage, needed = workers.disk.usage(work), ingest.unwritten_bytes()
    if needed > (free := usage.total_bytes - usage.used_bytes):
        raise HostFault(f"{work.parent} has room for {free:,} bytes, and {needed:,} are needed")


def _move_files(
    tree: Path, entries: list[ManifestEntry], folder: Path, workers: Workers, umask: int
) -> None:
    parents = _parents(entries)
    for name in parents:
        make_folders(folder / name, 0o777 & ~umask)
    for entry in entries:
        set_mode(tree / entry.path, 0o666 & ~umask)
        (tree / entry.path).replace(folder / entry.path)
    for name in parents:
        workers.disk.sync_directory(folder / name)


def _parents(entries: list[ManifestEntry]) -> list[str]:
    """Return the folders above some files, "" for the top; each comes before those in it."""
    found: set[str] = set()
    for name in (entry.path for entry in entries):
        while (name := name.rpartition("/")[0]) not in found:
            found.add(name)
    return sorted(found)
