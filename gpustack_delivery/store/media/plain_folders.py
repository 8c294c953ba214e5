"""Downloads a tree into a user's folder, for `pull`. The folder may have other files and writers.

Files that are already in the folder are hashed, and are kept if they match. The missing files are
downloaded into the subfolder `.pull-<hex>`, which is on the same filesystem, and are renamed into
place once all of them are verified. An interrupted or repeated run thus fetches only what is
missing. A complete folder needs no write access. `folder_lock` admits one writing run at a time.

A request is the text that identifies what the user asked for. Without `overwrite`, a run deletes
only its request's leftovers, and the unfinished downloads of the same request or the same digest.
Each unfinished download is therefore marked with its request, so that a later run can take it over
even if the requested branch has moved to another commit.
"""

import errno
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Folders, Manifest, ManifestEntry
from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.host import kernel
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.host.paths import exists, glob, is_dir, lexists, present_in
from gpustack_delivery.host.platforms import UNSUPPORTED
from gpustack_delivery.host.threads import in_parallel
from gpustack_delivery.ports import Disk
from gpustack_delivery.store.checks.comparing import compare
from gpustack_delivery.store.files import folded, missing_folders, set_mode, try_delete_tree
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import encode_listing, read_listing
from gpustack_delivery.store.media.folder_lock import LOCK, lock_folder
from gpustack_delivery.store.media.format import LISTING
from gpustack_delivery.store.media.leftovers import Leftovers
from gpustack_delivery.store.media.pull_records import is_record, key_of, record_of
from gpustack_delivery.store.workers import Workers

_UNFINISHED: Final = re.compile(r"\.pull-[0-9a-f]{64}(-\d+)?")
_HEX: Final = "[0-9a-f]" * 64
_THREADS: Final = 16  # also on few cores: on a network mount they wait
_REQUESTED: Final = ".request-"
_UNSUPPORTED: Final = UNSUPPORTED | {errno.EINVAL, errno.EPERM}


@dataclass(frozen=True, slots=True)
class Filler:
    """The download function and the options of one `pull`.

    Args:
        fill: downloads the missing files of an ingest, or raises an exception.
        waiting: is called repeatedly while another run holds the folder's lock.
        request: identifies what the user has asked for.
        overwrite: whether files of other requests or programs may be replaced.
    """

    workers: Workers
    fill: Callable[[Ingest], None]
    waiting: Callable[[], None]
    request: str
    overwrite: bool

    @property
    def note(self) -> str:
        """Return the name of the empty file that marks a download with what the user asked for."""
        return f"{_REQUESTED}{key_of(self.request)}"


def fill_folder(
    folder: Path,
    manifest: Manifest,
    filler: Filler,
    left_out: Callable[[str], bool] = lambda _: False,
) -> str | None:
    """Download a manifest's missing files into a folder, and delete its `leftovers`.

    Returns a warning about the other files in a folder that was already complete, or None.
    `left_out` returns whether a path is one of the same model's that the patterns leave out.

    Raises:
        ConfigurationError: a file in the folder is in the way.
        HostError, AttemptError, OSError: the download failed. The next run resumes it.
    """
    if any(map(is_record, manifest.by_path)):  # a later pull would delete what it lists
        raise ConfigurationError("the model contains the record of a pull: add --ignore '.pull-*'")
    present = _PresentFiles(folder, manifest, filler.workers)
    leftovers = Leftovers(folder, manifest, filler.request, present.has, filler.overwrite, left_out)
    make_way = partial(leftovers.make_way, disk=filler.workers.disk)
    _fill(present, filler, leftovers.find, make_way)
    return leftovers.conflict()


def _fill(
    present: _PresentFiles,
    filler: Filler,
    leftovers: Callable[[list[ManifestEntry]], set[str]] = lambda _: set(),
    make_way: Callable[[list[ManifestEntry]], None] = lambda _: None,
) -> None:
    """Complete a folder. An export's tree has one digest for good, and so has no leftovers."""
    folder, manifest, workers = present.folder, present.manifest, filler.workers
    if LOCK in manifest.by_path:
        raise ConfigurationError(f"the model contains the lock file of a pull: add --ignore {LOCK}")
    if not (present.missing() or leftovers([])):
        with suppress(OSError, HostError):  # the folder is read-only, or in use
            if _own_unfinished(folder, manifest, filler) or exists(folder / LOCK):
                with lock_folder(folder, workers.clock, None):
                    make_way([])
                    _delete_unfinished(folder, manifest, filler)
        return
    _make_durably(folder, workers.disk)
    with lock_folder(folder, workers.clock, filler.waiting) as file_mode:
        missing = present.missing()
        if missing:
            _check_distinct_names(folder, manifest)
            _check_places(folder, missing, leftovers(missing), overwrite=filler.overwrite)
            work = _work_folder(folder, manifest, filler)
            with Ingest(work, Manifest.of(missing), workers) as ingest:
                _check_space(work, ingest, workers)
                filler.fill(ingest)
                # Tools that upload only newer files, or that purge old ones, need the real times.
                sealed = ingest.seal(published_at=workers.clock.now(), real_times=True)
        make_way(missing)
        if missing:
            _move_files(sealed.directory / "tree", missing, folder, filler, file_mode)
        _delete_unfinished(folder, manifest, filler)


def fill_medium(medium: Path, manifest: Manifest, filler: Filler) -> None:
    """Download a tree into an export folder for `import`. Raises the errors of `fill_folder`."""
    top = medium / hex_of(manifest.digest)
    if not exists(top):
        _make_durably(medium, filler.workers.disk)
        _take_over(top, manifest, filler)
        _mark(top, filler)
    _fill(_PresentFiles(top / "tree", manifest, filler.workers), filler)
    for note in _notes(top):
        note.unlink(missing_ok=True)
    try:
        if read_listing(top, manifest.digest) is None:
            with lock_folder(top / "tree", filler.workers.clock, filler.waiting):
                _write(top / LISTING, encode_listing(manifest), filler)
            filler.workers.disk.sync_directory(medium)
    except FileExistsError:
        if read_listing(top, manifest.digest) is None:  # else another pull was quicker
            raise _occupied(top, LISTING) from None


def copy_if_matching(path: Path, entry: ManifestEntry, ingest: Ingest, hashing: Hashing) -> None:
    """Copy a user's file into an ingest, which keeps it only if it has the entry's hash.

    A hard link would save room, but would share its mode and later edits with the user's file.

    Raises:
        OSError: the file cannot be read.
    """
    if path.stat().st_size != entry.size_bytes:
        return
    # Copying discards what an earlier run has downloaded of this file, so then compare first.
    if ingest.offset(entry) and not compare(path.resolve(), entry, hashing).intact:
        return
    with path.open("rb", buffering=0) as file:
        ingest.copy(entry, file.readinto)


def _write(path: Path, content: bytes, filler: Filler) -> None:
    """Write a small file atomically and durably. The caller holds the lock."""
    temporary = _temporary(path, filler)
    try:
        temporary.unlink(missing_ok=True)
        temporary.write_bytes(content)
        filler.workers.disk.sync_file(temporary)
        _rename(temporary, path, overwrite=filler.overwrite)
    finally:
        temporary.unlink(missing_ok=True)
    filler.workers.disk.sync_directory(path.parent)


def _temporary(path: Path, filler: Filler) -> Path:
    """Return a name beside a file. It is not random, so the next run removes a killed run's."""
    return record_of(path.parent, filler.request).with_suffix(".copy")


def _rename(source: Path, destination: Path, *, overwrite: bool) -> None:
    """Move a file; without `overwrite`, raise FileExistsError if the destination exists.

    NFS does not support `RENAME_NOREPLACE`, so a hard link is tried next. Some FUSE mounts support
    neither. On those, both calls still fail if the destination exists, so the plain rename can only
    replace a file that appears just after the last of them.
    """
    if overwrite:
        source.replace(destination)
        return
    for create in (kernel.rename_no_replace, os.link):
        try:
            create(source, destination)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            if create is os.link:
                source.unlink(missing_ok=True)
            return
    source.replace(destination)


class _PresentFiles:
    """Finds the files that a folder lacks. A file is hashed again only if it has changed."""

    def __init__(self, folder: Path, manifest: Manifest, workers: Workers) -> None:
        self.folder = folder
        self.manifest = manifest
        self._compare = partial(
            compare, hashing=workers.hashing, uncached=workers.disk.direct_writes
        )
        self._right: dict[tuple[object, ...], bool] = {}

    def missing(self) -> list[ManifestEntry]:
        entries = self.manifest.entries
        if not is_dir(self.folder, if_unknown=True):
            return list(entries)
        there = in_parallel(self.has, entries, threads=_THREADS)
        return [entry for entry, found in zip(entries, there, strict=True) if not found]

    def has(self, entry: ManifestEntry) -> bool:
        path = self.folder / entry.path
        with suppress(OSError):
            info = path.lstat()
            version = entry, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns
            if version not in self._right:
                self._right[version] = self._compare(path, entry).intact
            return self._right[version]
        return False


def _take_over(top: Path, manifest: Manifest, filler: Filler) -> None:
    """Reuse an unfinished download of another commit by renaming its folder to `top`.

    Only an idle download that the same `pull` request began qualifies. There may be none.
    """
    for note in glob(top.parent, f"{_HEX}/{filler.note}", skip_forbidden=True):
        earlier = note.parent
        tree = note.parent / "tree"
        # The lock fails if that download is still running.
        with suppress(OSError), lock_folder(tree, filler.workers.clock, None):
            # Any other file belongs to that revision, or to the user.
            begun = _unfinished(tree, manifest)
            found = {*earlier.iterdir(), *tree.iterdir()}
            if found == {note, tree, tree / LOCK, *begun}:
                for work in begun:
                    _mark(work, filler)
                earlier.rename(top)
                return


def _work_folder(folder: Path, manifest: Manifest, filler: Filler) -> Path:
    """Return the folder to download into, taking over an unfinished download if there is one."""
    work = folder / f".pull-{hex_of(manifest.digest)}"
    own = [one for one in _own_unfinished(folder, manifest, filler) if os.access(one, os.W_OK)]
    if lexists(work) and work not in own:  # it belongs to another user
        work = work.with_name(f"{work.name}-{os.geteuid()}")
    if work not in own:
        with suppress(OSError):  # a mounted bucket cannot rename folders
            if own:
                own[0].rename(work)
        _mark(work, filler)
    return work


def _mark(folder: Path, filler: Filler) -> None:
    """Create a folder if necessary, and record in it which `pull` fills it, and no other."""
    _make_folders(folder)
    os.close(os.open(folder / filler.note, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o666))
    for note in _notes(folder):
        if note.name != filler.note:
            note.unlink(missing_ok=True)


def _notes(folder: Path) -> list[Path]:
    return glob(folder, _REQUESTED + _HEX)


def _own_unfinished(folder: Path, manifest: Manifest, filler: Filler) -> list[Path]:
    """Return the unfinished downloads in a folder that this `pull` may resume or delete."""
    return [
        found
        for found in _unfinished(folder, manifest)
        if filler.overwrite
        or hex_of(manifest.digest) in found.name
        or lexists(found / filler.note, if_unknown=False)
    ]


def _unfinished(folder: Path, manifest: Manifest) -> list[Path]:
    listed = Folders(manifest.entries)
    return [
        found
        for found in sorted(folder.iterdir())
        if _UNFINISHED.fullmatch(found.name)
        and found.name not in listed
        and stat.S_ISDIR(found.lstat().st_mode)
    ]


def _delete_unfinished(folder: Path, manifest: Manifest, filler: Filler) -> None:
    for found in _own_unfinished(folder, manifest, filler):
        try_delete_tree(found)


def _check_distinct_names(folder: Path, manifest: Manifest) -> None:
    """Refuse a model with two paths that this filesystem treats as one, as macOS does with case.

    The second file would replace the first, or would look like a file of the user's that differs.
    """
    first_by_key: dict[str, str] = {}
    for entry in manifest.entries:
        first = first_by_key.setdefault(folded(entry.path), entry.path)
        if first != entry.path and _are_same_name(folder, first, entry.path):
            raise ConfigurationError(
                f"the filesystem of {folder} takes {first!r} and {entry.path!r} for the same name: "
                "name a folder on another filesystem, or leave one out with --ignore"
            )


def _are_same_name(folder: Path, first: str, second: str) -> bool:
    """Return whether the folder's filesystem takes two paths for the same, by creating one."""
    with tempfile.TemporaryDirectory(prefix=".pull-", dir=folder) as scratch:
        _make_folders(Path(scratch, first))
        return lexists(Path(scratch, second))


def _check_places(
    folder: Path, missing: list[ManifestEntry], leftovers: set[str], *, overwrite: bool
) -> None:
    """Refuse before the download if existing files or folders are in the way of the model's."""
    for name in _parents(missing):
        if name not in leftovers and lexists(folder / name) and not is_dir(folder / name):
            raise ConfigurationError(f"{folder} has a file {name!r} where the model has a folder")
    for name in sorted(present_in(folder, (entry.path for entry in missing))):
        if stat.S_ISDIR((folder / name).lstat().st_mode):
            if _has_only(folder, name, leftovers):
                continue
            raise ConfigurationError(f"{folder} has a folder {name!r} where the model has a file")
        if not overwrite:
            raise _occupied(folder, name)


def _has_only(folder: Path, name: str, leftovers: set[str]) -> bool:
    """Return whether a subfolder will go with the leftovers."""
    inside = {str(one.relative_to(folder)) for one in glob(folder / name, "**/*")}
    going = leftovers | {str(above) for path in leftovers for above in Path(path).parents}
    return name in going and inside <= going


def _occupied(folder: Path, name: str) -> ConfigurationError:
    return ConfigurationError(
        f"{folder} has a different {name!r}: name an empty folder, or add --overwrite"
    )


def _check_space(work: Path, ingest: Ingest, workers: Workers) -> None:
    try:
        usage = workers.disk.usage(work)
    except HostError:
        return
    free = usage.total_bytes - usage.used_bytes
    needed = ingest.unwritten_bytes()
    if usage.total_bytes and needed > free:  # many mounts of a bucket state no size
        raise HostError(f"{work.parent} has room for {free:,} bytes, and {needed:,} are needed")


def _make_folders(path: Path) -> None:
    """Create a folder and its parents, leaving mode, group and ACL to the parent and the umask."""
    for folder in missing_folders(path):
        folder.mkdir(exist_ok=True)


def _make_durably(path: Path, disk: Disk) -> None:
    """Create a folder and its parents, and sync the name of each new one into its parent."""
    for folder in missing_folders(path):
        folder.mkdir(exist_ok=True)
        try:
            disk.sync_directory(folder.parent)
        except HostError as error:
            # A user may be allowed to write to a folder but not to open it, as in a drop box.
            if not isinstance(error.__cause__, PermissionError):
                raise


def _move_files(
    tree: Path, entries: list[ManifestEntry], folder: Path, filler: Filler, mode: int
) -> None:
    parents = _parents(entries)
    for name in parents:
        _make_folders(folder / name)
    for entry in entries:
        source = tree / entry.path
        set_mode(source, mode)
        try:
            _move(source, folder / entry.path, entry, filler)
        except FileExistsError:  # the destination was created during the download
            if _PresentFiles(folder, Manifest.of([entry]), filler.workers).missing():
                raise _occupied(folder, entry.path) from None
    for name in parents:
        filler.workers.disk.sync_directory(folder / name)


def _move(source: Path, destination: Path, entry: ManifestEntry, filler: Filler) -> None:
    try:
        _rename(source, destination, overwrite=filler.overwrite)
    except OSError as error:
        if error.errno != errno.EXDEV:  # a subfolder is another disk, or a link to one
            raise
        _copy(source, destination, entry, filler)


def _copy(source: Path, destination: Path, entry: ManifestEntry, filler: Filler) -> None:
    """Copy a file to another filesystem, verify the copy, and rename it into place."""
    temporary = _temporary(destination, filler)
    try:
        temporary.unlink(missing_ok=True)  # it may be a hard link to the previously copied file
        shutil.copyfile(source, temporary)
        filler.workers.disk.sync_file(temporary)
        uncached = filler.workers.disk.direct_writes
        judgement = compare(temporary, entry, filler.workers.hashing, uncached=uncached)
        if not judgement.intact:
            raise HostError(
                f"the copy of {entry.path!r} in {destination.parent} is wrong: {judgement.reason}"
            )
        _rename(temporary, destination, overwrite=filler.overwrite)
    finally:
        temporary.unlink(missing_ok=True)


def _parents(entries: list[ManifestEntry]) -> list[str]:
    """Return all parent folders of these files, parents first. The top folder is ""."""
    found: set[str] = set()
    for entry in entries:
        parent = entry.path.rpartition("/")[0]
        while parent not in found:
            found.add(parent)
            parent = parent.rpartition("/")[0]
    return sorted(found)
