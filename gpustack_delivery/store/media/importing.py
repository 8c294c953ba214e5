"""Imports trees from an export into a cache, whether or not the cache's plugin is running.

Each tree goes through an ingest in `imported/<hex>.part`. Once it is verified and sealed, it is
renamed to `imported/<hex>`, and the plugin publishes it with another rename. An interrupted import
leaves nothing that could be mounted, and the next import keeps its files. An exclusive `flock` on
the `.part` directory keeps out other imports of the same tree, and the plugin's cleanup.

A file that the cache already has is hashed and shared instead of copied. The export must still
contain the file's content, so that a listing alone cannot obtain a file of another tree.

Every namespace may mount an imported tree. So a tree that the cache has only for certain namespaces
is imported anyway, and publishing the import opens the existing tree to all. `cli.import_` runs
this module.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import IO, Final, cast

from gpustack_delivery.errors import AttemptFault, HostFault
from gpustack_delivery.store.files import (
    make_folders,
    shared_lock,
    subdirectories,
    try_delete_tree,
    try_lock,
)
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.layout import CacheRoot, digest_of, hex_of
from gpustack_delivery.store.markers import decode_listing, read_listing, read_marker
from gpustack_delivery.store.media.format import COPY_BYTES, LISTING, LISTING_BYTES, MediumReader
from gpustack_delivery.store.sealed import DamagedCopy
from gpustack_delivery.store.sharing import Copies
from gpustack_delivery.store.trash import has_damage_note
from gpustack_delivery.store.workers import Workers
from gpustack_delivery.vocabulary.audience import EVERYONE
from gpustack_delivery.vocabulary.manifest import Manifest, ManifestEntry

_UNFINISHED: Final = "is missing, empty or unreadable: finish the pull or copy of its folder"

ReportResult = Callable[[str, str], None]
"""Is called with a tree's digest and a description of its problem, or "" if it was imported."""


class Importer:
    """Imports trees into one cache. `copies` indexes the files that the cache already has."""

    def __init__(self, root: CacheRoot, workers: Workers) -> None:
        self.root = root
        self.workers = workers
        self.copies = Copies()
        # List `imported` first, so that a tree is not missed if the plugin publishes it meanwhile.
        for parent in (root.imported, root.published):
            for directory in subdirectories(parent):
                digest = digest_of(directory.name)
                if digest and (manifest := read_listing(directory, digest)):
                    self.note(manifest, imported=parent == root.imported)

    def note(self, manifest: Manifest, *, imported: bool) -> None:
        """Index a sealed tree's files. An imported tree is also indexed at its future location."""
        for parent in (self.root.published, self.root.imported)[: 1 + imported]:
            self.copies.add(manifest, parent / hex_of(manifest.digest) / "tree")

    def run(self, medium: MediumReader, report: ReportResult) -> None:
        """Import every intact tree of an export, and report the result for each tree.

        Raises:
            HostFault, OSError: the cache or the export failed. The trees imported so far stay.
        """
        tree: _TreeImport | None = None
        listed, unlisted = set(), set()
        try:
            for name, size_bytes, content in medium.members():
                folder, _, path = name.partition("/")
                if path == LISTING:
                    listed.add(folder)
                    ended, tree = tree, None
                    if ended is not None:
                        report(ended.digest, ended.end())
                    tree = self._begin(folder, content.read(LISTING_BYTES), report)
                elif tree is not None and folder == hex_of(tree.digest):
                    tree.copy_file(path.removeprefix("tree/"), size_bytes, content)
                else:
                    unlisted.add(folder)
        finally:
            if tree is not None:
                report(tree.digest, tree.end())
        for digest in filter(None, map(digest_of, sorted(unlisted - listed))):
            report(digest, f"its listing {LISTING} is missing from the export")

    def _begin(self, folder: str, listing: bytes, report: ReportResult) -> _TreeImport | None:
        """Begin a tree's import; return None if its listing is invalid or it needs no import."""
        digest = digest_of(folder)
        if digest is None:
            return None
        manifest = decode_listing(listing, digest)
        if manifest is None:
            problem = "is damaged or makes another digest" if listing else _UNFINISHED
            report(digest, f"its listing {LISTING} {problem}")
            return None
        destinations = (self.root.published / folder, self.root.imported / folder)
        markers = (
            read_marker(destination, digest)
            for destination in destinations
            if not has_damage_note(destination)
        )
        if any(marker and marker.audience == EVERYONE for marker in markers):
            report(digest, "")
            return None
        return _TreeImport(self, manifest)


class _TreeImport:
    """The import of one tree. After the first problem, its remaining files are skipped."""

    def __init__(self, importer: Importer, manifest: Manifest) -> None:
        self.digest = manifest.digest
        self._importer = importer
        self._destination = importer.root.imported / hex_of(self.digest)
        self._part = self._destination.with_suffix(".part")
        self._ingest = Ingest(self._part, manifest, importer.workers)
        self._problem = ""
        self._locked, self._opened = ExitStack(), ExitStack()
        make_folders(importer.root.imported)
        try:
            with shared_lock(importer.root.imported):  # waits for `Partials.tidy_imports`
                make_folders(self._part)
                self._locked.enter_context(try_lock(self._part))
            self._open()
        except BlockingIOError:
            self._problem = "another import of it is running"
        except (AttemptFault, HostFault) as fault:
            self._problem = str(fault)

    def _open(self) -> None:
        missing = self._opened.enter_context(self._ingest).missing()
        self._locked.callback(self._tidy)  # only now has the ingest counted the earlier files
        copies, usage = self._importer.copies, self._importer.workers.disk.usage(self._part)
        needed = sum(e.size_bytes - offset for e, offset in missing.items() if not copies.has(e))
        if needed > usage.total_bytes - usage.used_bytes:
            self._problem = f"{needed} bytes more do not fit on the cache's filesystem"

    def copy_file(self, path: str, size_bytes: int, content: IO[bytes]) -> None:
        """Import one file from the export, unless it is not listed or is already verified."""
        entry = self._ingest.manifest.by_path.get(path)
        if self._problem or entry is None or self._ingest.is_verified(entry):
            return
        try:
            if size_bytes != entry.size_bytes or not self._take(entry, content):
                self._problem = f"{path!r} is damaged in the export"
        except OSError as error:
            self._problem = f"{path!r} cannot be read: {error.strerror}"
        except AttemptFault as fault:
            self._problem = f"{path!r} cannot be written to the cache: {fault}"

    def _take(self, entry: ManifestEntry, content: IO[bytes]) -> bool:
        """Share or copy a file, and return whether the export's content has the listed hash."""
        for copy in self._importer.copies.of(entry):
            with suppress(DamagedCopy):
                if self._ingest.reuse(entry, copy):
                    # This problem stays recorded if reading the export raises an exception.
                    self._problem = f"the export ends within {entry.path!r}"
                    hasher = self._importer.workers.hashing.start(entry.algorithm, entry.size_bytes)
                    while piece := content.read(COPY_BYTES):
                        hasher.update(piece)
                    self._problem = ""
                    return hasher.hexdigest() == entry.hex
        return self._ingest.copy(entry, cast("io.RawIOBase", content).readinto)

    def end(self) -> str:
        """Seal the tree if it is complete; return its problem, "" if there is none."""
        with self._locked, self._opened:
            if not self._problem and (missing := self._ingest.missing()):
                self._problem = (
                    f"{len(missing)} of its files are missing from the export, such as "
                    f"{min(entry.path for entry in missing)!r}; links do not count, so copy with "
                    "`cp -rL` or `tar -h --hard-dereference`; in an archive, each model's files "
                    "must be together, as with `tar --sort=name`"
                )
            if not self._problem:
                try:
                    self._finish()
                except AttemptFault as fault:
                    self._problem = str(fault)
        return self._problem

    def _finish(self) -> None:
        importer = self._importer
        sealed = self._ingest.seal(published_at=importer.workers.clock.now(), audience=EVERYONE)
        try_delete_tree(self._destination)
        sealed.directory.rename(self._destination)
        importer.workers.disk.sync_directory(importer.root.imported)
        importer.note(sealed.manifest, imported=True)

    def _tidy(self) -> None:
        """Delete a failed import that is empty. Otherwise restart the day for which it is kept."""
        if self._problem and not self._ingest.occupied_bytes():
            try_delete_tree(self._part)
        with suppress(FileNotFoundError):
            os.utime(self._part)
