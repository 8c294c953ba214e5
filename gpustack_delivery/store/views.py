"""Views: a published tree in the layout of the Hugging Face cache, for loading a model by name.

    models--org--name/refs/main              contains the commit
    models--org--name/snapshots/<commit>/    the tree's files

A view is built next to its tree when a Pod first asks for it, and is removed with the tree. Its
files are reflinks or hard links where `sharing` allows that, and verified copies otherwise. A view
is checked before each mount, and is rebuilt if it differs from the tree's listing.

The mounted folder is `views/<key>/published/<hex>/tree`. That path ends like the path of the
tree itself, because the plugin reads the mounted digest from this suffix in the mount table.

Mounting the tree inside an otherwise empty layout would avoid the links and copies. But kubelet
binds a `subPath` without the mounts below it.

`_building` has one lock per view, so that only one thread builds it. The view is built under a
temporary name and then renamed, so a mount never sees an incomplete view.
"""

import hashlib
import itertools
import os
import re
import stat
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.sources import CachedSource, RemoteSource, SourceKind
from gpustack_delivery.errors import AttemptError, HostError, as_host_error
from gpustack_delivery.host.keyed_locks import KeyedLocks
from gpustack_delivery.host.paths import exists, glob
from gpustack_delivery.store.checks.comparing import compare_folder, restore_permissions
from gpustack_delivery.store.checks.judging import Judgement, State, judge
from gpustack_delivery.store.file_times import copy_time, is_from_content
from gpustack_delivery.store.files import (
    FILE_MODE,
    FOLDER_MODE,
    delete_tree,
    make_folders,
    set_mode,
    subfolders,
    try_delete_tree,
    write_new_file,
)
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.sealed import DamagedCopyError
from gpustack_delivery.store.sharing import allows_links, share
from gpustack_delivery.store.workers import Workers

_COMMIT: Final = re.compile(r"[0-9a-f]{40}")
_HUB_COMMIT: Final = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
# `refs/main` is always a file, so nothing can be created below it.
_REFERENCE: Final = re.compile(r"(?!main/|.*\.\.)[\w.+-]{1,100}(/[\w.+-]{1,100}){0,5}", re.ASCII)
"""The branch and tag names that get a file in `refs`. Other revisions are available only as `main`.
"""
_building: Final = KeyedLocks()

RoomFor = Callable[[str, int], AbstractContextManager[None]]
"""Reserves a number of bytes on the cache's disk under a key, or raises a HostError."""


@dataclass(frozen=True, slots=True)
class HubCacheView:
    """A tree's files in the layout of the Hugging Face cache, under one repository's name.

    Use it only inside `Trees.hold` for that tree.
    """

    tree: Path
    manifest: Manifest
    name: str
    references: Mapping[str, str]

    @classmethod
    def of(cls, tree: Path, manifest: Manifest, source: CachedSource, commit: str) -> HubCacheView:
        """Return the view in which both `main` and the source's revision lead to the tree.

        Args:
            commit: the commit that the revision was resolved to. If this is not a git commit ID,
                the view uses the source's revision if that is one, or else the first 40 digits of
                the tree's digest.
        """
        # Hugging Face also has commits of 64 digits. A bucket's revision only looks like one.
        of_hub = isinstance(source, RemoteSource) and source.kind is SourceKind.HUGGING_FACE
        form = _HUB_COMMIT if of_hub else _COMMIT
        if not form.fullmatch(commit):
            commit = source.revision
        if not form.fullmatch(commit):
            commit = tree.parent.name[:40]
        references = {"main": commit}
        if _REFERENCE.fullmatch(source.revision) and not _COMMIT.fullmatch(source.revision):
            references[source.revision] = commit
        name = "models--" + source.model_name.replace("/", "--")
        return cls(tree, manifest, name, references)

    @property
    def path(self) -> Path:
        """Return the folder to mount."""
        return self._repository(self._top).parent

    def is_intact(self) -> bool:
        """Return whether the view has its refs and the tree's files, all unchanged since the build.

        Raises:
            HostError: the view cannot be read.
        """
        judgement = judge(self._check)
        if judgement.state is State.UNKNOWN:
            raise HostError(f"the files in a hub cache's layout cannot be read: {judgement.reason}")
        return judgement.intact

    def _check(self) -> Judgement:
        """Check the view's folders and refs, and then the metadata of its files."""
        snapshot = self._snapshot(self._top)
        refs = self._repository(self._top) / "refs"
        ends = (snapshot, *(refs / name for name in self.references))
        ours: set[Path] = set()
        for end in ends:
            ours.update(path for path in (end, *end.parents) if path.is_relative_to(self.path))
        for path in sorted(ours):  # parents first
            info = path.lstat()
            plain = stat.S_ISDIR(info.st_mode) or stat.S_ISREG(info.st_mode)
            if not (plain and restore_permissions(path, info)):
                return Judgement.of_damage("a directory or a ref has another type or mode")
        for name, commit in self.references.items():
            if (refs / name).read_bytes() != commit.encode():
                return Judgement.of_damage("a ref has changed")
        built_ns = (refs / "main").lstat().st_mtime_ns  # the refs are written last
        changed = []

        def seen(entry: ManifestEntry, info: os.stat_result) -> None:
            if is_from_content(info):
                differs = info.st_mtime_ns != (self.tree / entry.path).lstat().st_mtime_ns
            else:
                differs = info.st_mtime_ns > built_ns
            if differs:
                changed.append(entry.path)

        judgement = compare_folder(snapshot, self.manifest, seen)
        # A changed file is acceptable if it is a hard link to the tree's file, because the check of
        # the tree has covered it.
        shared = all((snapshot / name).samefile(self.tree / name) for name in changed)
        if judgement.intact and not shared:
            return Judgement.of_damage("a file has been modified")
        return judgement

    def build(self, workers: Workers, room_for: RoomFor) -> None:
        """Build the view unless it is already intact. A failed build leaves no files behind.

        Raises:
            HostError: a filesystem call failed, or there is no room for the copies.
            DamagedCopyError: a file of the tree that had to be copied is damaged.
        """
        failure = "the files cannot be put into a hub cache's layout"
        with _building.locked(str(self._top)), as_host_error(failure):
            if self.is_intact():
                return
            unfinished = self._top.with_suffix(".new")
            try_delete_tree(unfinished)
            try:
                self._fill(unfinished, workers, room_for)
                _set_aside(self._top)
                unfinished.rename(self._top)
            finally:
                try_delete_tree(unfinished)

    def _fill(self, top: Path, workers: Workers, room_for: RoomFor) -> None:
        snapshot = self._snapshot(top)
        link = allows_links(self.manifest)
        unshared = []
        make_folders(snapshot)
        set_mode(snapshot, FOLDER_MODE)  # without an inherited setgid bit, like the tree
        for entry in self.manifest.entries:
            make_folders((snapshot / entry.path).parent)
            if not share(self.tree / entry.path, snapshot / entry.path, link=link):
                unshared.append(entry)
            elif (snapshot / entry.path).stat().st_nlink == 1:
                copy_time(self.tree / entry.path, snapshot / entry.path)
                # After a power cut, the check would notice a missing file, but not a reflink that
                # has lost its content.
                workers.disk.sync_file(snapshot / entry.path)
        if unshared:
            size_bytes = sum(entry.size_bytes for entry in unshared)
            with ExitStack() as reservation:
                if size_bytes:
                    reservation.enter_context(room_for(str(top), size_bytes))
                copies = self._copy(unshared, top / "copies", workers)
            for entry in unshared:
                (copies / "tree" / entry.path).rename(snapshot / entry.path)
                copy_time(self.tree / entry.path, snapshot / entry.path)
            delete_tree(copies)
        for name, commit in self.references.items():
            reference = self._repository(top) / "refs" / name
            make_folders(reference.parent)
            write_new_file(reference, commit.encode(), FILE_MODE)

    def _copy(self, entries: list[ManifestEntry], folder: Path, workers: Workers) -> Path:
        """Copy and verify some of the tree's files into `folder/tree`, and return `folder`."""
        try:
            with Ingest(folder, Manifest.of(entries), workers) as ingest:
                for entry in entries:
                    with (self.tree / entry.path).open("rb", buffering=0) as file:
                        if not ingest.copy(entry, file.readinto):
                            raise DamagedCopyError(f"{entry.path!r}: its copy has another digest")
                return ingest.seal(published_at=0, real_times=True).directory
        except AttemptError as error:
            message = f"the files cannot be copied for this layout: {error}"
            raise HostError(message, detail=error.detail) from error

    @property
    def _top(self) -> Path:
        key = repr((self.name, sorted(self.references.items()))).encode()
        return self.tree.parent / "views" / hashlib.sha256(key).hexdigest()[:16]

    def _repository(self, top: Path) -> Path:
        return top / "published" / self.tree.parent.name / "tree" / self.name

    def _snapshot(self, top: Path) -> Path:
        return self._repository(top) / "snapshots" / self.references["main"]


def view_snapshots(folder: Path) -> dict[Path, Path]:
    """Map each Hugging Face cache view of a tree to its `snapshots/<commit>` folder."""
    # A view with a longer name is being built, or was set aside as damaged.
    tops = glob(folder, f"views/{'?' * 16}")
    return {top: found for top in tops for found in glob(top, "*/*/tree/*/snapshots/*")}


def compare_view(view: Path, manifest: Manifest) -> Judgement:
    """Check a Hugging Face cache view's `main` ref, and its files' metadata against a manifest.

    Raises:
        OSError, HostError: the view cannot be read.
    """
    repositories = [one for one in subfolders(view) if one.match("models--*")]
    repository = repositories[0] if repositories else view
    commit = (repository / "refs" / "main").read_text(errors="replace")
    if not _HUB_COMMIT.fullmatch(commit):
        return Judgement.of_damage("its ref names no commit")
    return compare_folder(repository / "snapshots" / commit, manifest)


def _set_aside(path: Path) -> None:
    """Rename a damaged Hugging Face cache view instead of deleting it, as a Pod may mount it."""
    if not exists(path):
        return
    for number in itertools.count(1):
        aside = path.with_name(f"{path.name}-{number}")
        if not exists(aside):
            path.rename(aside)
            return
