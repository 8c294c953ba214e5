"""Lets trees share identical files, and measures disk usage so that a shared file counts once.

`Copies` finds the trees that already have a file, and `share` gives the file a second path. A
reflink is preferred, because it is an independent file that merely uses the same blocks. A hard
link is the fallback. Both trees then see a higher link count and the same mode, so hard links are
not used for models whose loader rejects them.

`TreeSizes` recognizes shared files by the location of their first block on the device, or by their
inode if the filesystem does not report locations. There are two exceptions. A file of up to
`SMALL_BYTES` counts in each published tree, and not in views or in the trash. A tree with more than
`MEASURED_FILES` files counts with its listed size, whatever it shares or its views have copied.
"""

import os
import threading
from collections import defaultdict
from collections.abc import Iterable, Set
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.host import kernel
from gpustack_delivery.host.paths import is_dir
from gpustack_delivery.store.files import FILE_MODE, log_host_error, open_nofollow, set_mode, walk
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import Marker, may_list, read_listing

SMALL_BYTES: Final = 4096
"""Files up to this size are not worth sharing."""
_TRIED_COPIES: Final = 8
MEASURED_FILES: Final = 2000
"""A tree with more files than this is not measured, because that takes time and memory for each
file. The size in its marker is used instead.
"""

Content = tuple[str, int]
"""A file's digest and size."""
Blocks = tuple[int, int]
"""The location and size of a file's content. Files that share their content have equal values."""


@dataclass(frozen=True, slots=True)
class Copy:
    """An existing tree's file to reuse, with that tree's digest and whether to allow hard links."""

    tree: str
    path: Path
    linkable: bool


def allows_links(manifest: Manifest) -> bool:
    """Return whether a tree's files may be hard-linked. ONNX refuses to load hard-linked data."""
    return not any(entry.path.lower().endswith(".onnx") for entry in manifest.entries)


class Copies:
    """An index of existing trees' files by hash and size, for reusing them. Not thread-safe.

    Args:
        wanted: if given, only files with the same content as one of these are indexed.
    """

    def __init__(self, wanted: Iterable[ManifestEntry] | None = None) -> None:
        self._wanted: set[Content] | None = None
        if wanted is not None:
            self._wanted = {entry.content for entry in wanted}
        self._found: dict[Content, list[tuple[str, Path, str, bool]]] = defaultdict(list)

    def add(self, manifest: Manifest, tree: Path) -> None:
        """Index those files of a tree that are large enough to be worth sharing."""
        linkable = allows_links(manifest)
        for entry in manifest.entries:
            key = entry.content
            if entry.size_bytes > SMALL_BYTES and (self._wanted is None or key in self._wanted):
                self._found[key].append((manifest.digest, tree, entry.path, linkable))

    def has(self, entry: ManifestEntry) -> bool:
        """Return whether an indexed tree has a file with the same content as `entry`."""
        return entry.content in self._found

    def of(self, entry: ManifestEntry, most: int | None = _TRIED_COPIES) -> list[Copy]:
        """Return up to `most` files with the content of `entry`, the most recently added first."""
        found = islice(reversed(self._found.get(entry.content, [])), most)
        return [Copy(digest, tree / path, linkable) for digest, tree, path, linkable in found]

    def trees_linked_to(self, tree: Path, entries: Iterable[ManifestEntry]) -> set[str]:
        """Return the digests of the indexed trees with a hard link to one of a tree's files."""
        digests = set()
        for entry in entries:
            for copy in self.of(entry, most=None):
                with suppress(OSError):  # removed meanwhile
                    if os.path.samestat((tree / entry.path).lstat(), copy.path.lstat()):
                        digests.add(copy.tree)
        return digests


def published_copies(
    published: Path, markers: Iterable[Marker], entries: Iterable[ManifestEntry]
) -> Copies:
    """Index those files of these trees that have the same content as one of `entries`."""
    wanted = [entry for entry in entries if entry.size_bytes > SMALL_BYTES]
    copies = Copies(wanted)
    if not wanted:
        return copies
    hashes = {entry.hex.encode() for entry in wanted}
    for marker in sorted(markers, key=lambda one: one.published_at):
        digest = marker.digest
        folder = published / hex_of(digest)
        with log_host_error(f"no file is taken from {digest}"):
            if not may_list(folder, hashes):
                continue
            manifest = read_listing(folder, digest)
            if manifest is not None:
                copies.add(manifest, folder / "tree")
    return copies


def share(source: Path, destination: Path, *, link: bool) -> bool:
    """Create `destination` as a reflink or hard link of `source`; return whether that worked.

    Args:
        link: whether a hard link is acceptable if a reflink fails.

    Raises:
        OSError: the source cannot be opened, or the destination cannot be created.
    """
    reader = open_nofollow(source)
    try:
        if _reflink(reader, destination):
            return True
    finally:
        os.close(reader)
    if link:
        with suppress(OSError):  # a filesystem without hard links, or a file with too many
            os.link(source, destination, follow_symlinks=False)
            return True
    return False


def _reflink(reader: int, destination: Path) -> bool:
    writer = os.open(destination, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
    try:
        kernel.reflink(reader, writer)
        set_mode(writer, FILE_MODE)
    except OSError:
        destination.unlink()
        return False
    finally:
        os.close(writer)
    return True


@dataclass(frozen=True, slots=True)
class UsedSpace:
    """The disk usage of a tree: the files that may be shared, and the total size of the others."""

    blocks: frozenset[Blocks] = frozenset()
    small_bytes: int = 0


def used_space(folder: Path, most_entries: int | None = None) -> UsedSpace:
    """Return the disk usage of a published tree, including its Hugging Face cache views.

    Raises:
        OSError: the folder cannot be read.
    """
    blocks = set()
    small_bytes = 0
    for top in filter(is_dir, (folder / "tree", folder / "views")):
        for found in islice(walk(top), most_entries):
            if not found.is_file(follow_symlinks=False):
                continue
            size_bytes = found.stat(follow_symlinks=False).st_size
            if size_bytes > SMALL_BYTES:
                blocks.add((_first_block(found), size_bytes))
            elif top.name == "tree":
                small_bytes += size_bytes
    return UsedSpace(frozenset(blocks), small_bytes)


def _first_block(file: os.DirEntry[str]) -> int:
    """Return the disk offset of a file's first block or, if unknown, its negated inode number."""
    descriptor = open_nofollow(Path(file.path))
    try:
        return kernel.first_extent(descriptor) or -file.inode()
    finally:
        os.close(descriptor)


def trashed_blocks(directories: Iterable[Path]) -> set[Blocks]:
    """Return the disk location and size of the files over 4 KiB in these trashed trees.

    Only the first `MEASURED_FILES` entries of each tree are read.
    """
    found: set[Blocks] = set()
    for folder in directories:
        with suppress(OSError):  # deleted meanwhile
            found |= used_space(folder, MEASURED_FILES).blocks
    return found


def blocks_below(folders: Iterable[Path]) -> set[Blocks]:
    """Return the blocks that the first files in these folders keep in use, whoever shares them."""
    found: set[Blocks] = set()
    for folder in folders:
        with suppress(OSError):  # deleted meanwhile
            for file in islice(walk(folder, missing_ok=True), 2 * MEASURED_FILES):
                with suppress(OSError):  # renamed by its writer
                    size_bytes = file.stat(follow_symlinks=False).st_size
                    if size_bytes > SMALL_BYTES and file.is_file(follow_symlinks=False):
                        found.add((_first_block(file), size_bytes))
    return found


class TreeSizes:
    """Measures the disk usage of published trees, and caches the result per tree. Thread-safe.

    `_lock` guards `_known` and `_changes`, and is not held while a tree is measured. A result is
    cached only if `_changes` has not moved in the meantime, so a stale result is never kept.
    """

    def __init__(self, published: Path) -> None:
        self._published = published
        self._lock = threading.Lock()
        self._known: dict[str, UsedSpace] = {}
        self._changes = 0

    def changed(self, digest: str) -> None:
        """Forget a tree's cached disk usage, after files were added to its folder or removed."""
        with self._lock:
            self._known.pop(digest, None)
            self._changes += 1

    def total_bytes(self, markers: Iterable[Marker], trashed: Set[Blocks] = frozenset()) -> int:
        """Return the combined disk usage of these trees and trashed files."""
        spaces = [self._used_space(marker) for marker in markers]
        blocks = set(trashed).union(*(each.blocks for each in spaces))
        return sum(each.small_bytes for each in spaces) + sum(size for _, size in blocks)

    def _used_space(self, marker: Marker) -> UsedSpace:
        if marker.file_count > MEASURED_FILES:
            return UsedSpace(small_bytes=marker.size_bytes)
        with self._lock:
            known = self._known.get(marker.digest)
            changes = self._changes
        try:
            known = known or used_space(self._published / hex_of(marker.digest))
        except OSError:  # removed meanwhile, or a disk error that the cache's health reports
            return UsedSpace(small_bytes=marker.size_bytes)
        with self._lock:
            if changes == self._changes:
                self._known[marker.digest] = known
        return known
