"""Imports trees from a folder or tar archive into a cache, whether or not its plugin runs.

A tree is written to `imported/<hex>.part` and is renamed when every file has its size and its
digest and all of it is durable; the plugin publishes it by another rename. An import that is cut
short, by a kill or a truncated archive, leaves files that the next one keeps, and nothing that
could be mounted.

`import_command` runs it. Rules: NS-DL-16, NS-DL-19.
"""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import IO

import msgspec

from gpustack_delivery.adapters.hashing import Hashing
from gpustack_delivery.node.cache import CacheRoot, digest_of, hex_of
from gpustack_delivery.node.directories import try_delete_tree
from gpustack_delivery.node.markers import Marker, manifest_of, read_marker
from gpustack_delivery.node.media import COPY_BYTES, LISTING, LISTING_BYTES, MediumReader
from gpustack_delivery.node.sealing import seal
from gpustack_delivery.ports import Clock, Disk
from gpustack_delivery.vocabulary.manifest import Manifest, ManifestEntry

ReportResult = Callable[[str, str], None]
"""Called with a tree's digest and its problem, "" if there is none."""


@dataclass(frozen=True, slots=True)
class Importer:
    """Imports into one cache."""

    root: CacheRoot
    disk: Disk
    clock: Clock
    hashing: Hashing

    def run(self, medium: MediumReader, report: ReportResult) -> None:
        """Import every intact tree of a medium.

        Raises:
            HostFault, OSError: the cache or the medium failed; what was imported before stays.
        """
        tree: _TreeImport | None = None
        try:
            for name, size_bytes, content in medium.members():
                folder, _, path = name.removeprefix("./").partition("/")
                if path == LISTING:
                    ended, tree = tree, None
                    if ended is not None:
                        report(ended.digest, ended.end())
                    tree = self._begin(folder, content.read(LISTING_BYTES), report)
                elif tree is not None and folder == hex_of(tree.digest):
                    tree.copy_file(path.removeprefix("tree/"), size_bytes, content)
        finally:
            if tree is not None:
                report(tree.digest, tree.end())

    def _begin(self, folder: str, listing: bytes, report: ReportResult) -> _TreeImport | None:
        digest = digest_of(folder)
        if digest is None:
            return None
        try:
            manifest = manifest_of(msgspec.json.decode(listing), digest)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            manifest = None
        if manifest is None:
            report(digest, "its listing is damaged or makes another digest")
            return None
        destinations = (self.root.published / folder, self.root.imported / folder)
        if any(read_marker(destination, digest) for destination in destinations):
            report(digest, "")
            return None
        return _TreeImport(self, manifest)


class _TreeImport:
    """One tree while it is imported."""

    def __init__(self, importer: Importer, manifest: Manifest) -> None:
        self.digest = manifest.digest
        self._importer = importer
        self._manifest = manifest
        self._destination = importer.root.imported / hex_of(self.digest)
        self._part = self._destination.with_suffix(".part")
        (self._part / "tree").mkdir(parents=True, exist_ok=True)
        self._lock = os.open(self._part, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._problem = ""
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._problem = "another import of it is running"
            return
        self._missing = {e.path for e in manifest.entries if not self._has(e)}
        needed = sum(e.size_bytes for e in manifest.entries if e.path in self._missing)
        usage = importer.disk.usage(self._part)
        if needed > usage.total_bytes - usage.used_bytes:
            self._problem = f"{needed} bytes more do not fit on the cache's filesystem"

    def copy_file(self, path: str, size_bytes: int, content: IO[bytes]) -> None:
        """Copy a missing file, and keep it if it matches its manifest entry."""
        entry = self._manifest.by_path.get(path)
        if self._problem or entry is None or path not in self._missing:
            return
        temporary = self._part / "file"
        hasher = self._importer.hashing.start(entry.algorithm, entry.size_bytes)
        with temporary.open("wb") as file:
            while size_bytes == entry.size_bytes and (piece := self._read(path, content)):
                hasher.update(piece)
                file.write(piece)
        if size_bytes != entry.size_bytes or hasher.hexdigest() != entry.hex:
            self._problem = self._problem or f"{path!r} is damaged on the medium"
            return
        self._importer.disk.sync_file(temporary)
        destination = self._part / "tree" / path
        destination.parent.mkdir(parents=True, exist_ok=True)
        temporary.replace(destination)
        self._missing.remove(path)

    def _read(self, path: str, content: IO[bytes]) -> bytes:
        """Return a file's next bytes; a read error is recorded and ends the file."""
        try:
            return content.read(COPY_BYTES)
        except OSError as error:
            self._problem = f"{path!r} cannot be read: {error.strerror}"
            return b""

    def end(self) -> str:
        """Seal the tree if it is complete; return its problem, "" if there is none."""
        try:
            if not self._problem and self._missing:
                self._problem = f"{len(self._missing)} of its files are missing on the medium"
            if not self._problem:
                self._finish()
            return self._problem
        finally:
            os.close(self._lock)

    def _finish(self) -> None:
        importer, manifest = self._importer, self._manifest
        (self._part / "file").unlink(missing_ok=True)
        marker = Marker(
            manifest.digest, manifest.size_bytes, manifest.file_count, importer.clock.now()
        )
        seal(self._part, manifest, marker, importer.disk)
        try_delete_tree(self._destination)
        self._part.rename(self._destination)
        importer.disk.sync_directory(importer.root.imported)

    def _has(self, entry: ManifestEntry) -> bool:
        """Say whether an earlier import copied a file; only verified files get their name."""
        with suppress(OSError):
            info = (self._part / "tree" / entry.path).lstat()
            return stat.S_ISREG(info.st_mode) and info.st_size == entry.size_bytes
        return False
