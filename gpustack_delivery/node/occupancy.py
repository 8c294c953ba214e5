"""The disk space of published trees, with hard-linked files counted once.

A marker has a tree's apparent size, but removing a tree frees none of the files that it shares.
Trees are scanned on demand. The result is cached until a publication links files, the only event
that can make a file shared.

`trees` owns one. Rules: NS-RES-05, NS-GC-02.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gpustack_delivery.node.cache import hex_of
from gpustack_delivery.node.directories import walk
from gpustack_delivery.node.markers import Marker


class TreeSizes:
    """The hard-linked files in a cache's published trees. Thread-safe.

    Args:
        published: the directory of the trees.
    """

    def __init__(self, published: Path) -> None:
        self._published = published
        self._lock = threading.Lock()
        self._shared: dict[str, Counter[tuple[int, int]]] = {}  # inode and size, by tree

    def linked(self) -> None:
        """Drop the cached scans: files of any tree may have new links."""
        with self._lock:
            self._shared = {}

    def removed(self, digest: str) -> None:
        """Forget a tree."""
        with self._lock:
            self._shared.pop(digest, None)

    def total_bytes(self, markers: Iterable[Marker]) -> int:
        """Return the space that trees take together."""
        once: set[tuple[int, int]] = set()
        total = 0
        for marker in markers:
            shared = self._shared_files(marker)
            total += marker.size_bytes - _size(shared)
            once |= shared.keys()
        return total + sum(size for _, size in once)

    def own_bytes(self, marker: Marker, markers: Iterable[Marker]) -> int:
        """Return the bytes that removing a tree would free while the others stay."""
        others = [other for other in markers if other.digest != marker.digest]
        return self.total_bytes([marker, *others]) - self.total_bytes(others)

    def _shared_files(self, marker: Marker) -> Counter[tuple[int, int]]:
        """Count a tree's hard-linked files by inode and size."""
        with self._lock:
            cached = self._shared
            known = cached.get(marker.digest)
        if known is not None:
            return known
        found: Counter[tuple[int, int]] = Counter()
        with suppress(OSError):  # removed meanwhile, or a disk error that `health` reports
            for file in walk(self._published / hex_of(marker.digest) / "tree"):
                if file.is_file(follow_symlinks=False):
                    info = file.stat(follow_symlinks=False)
                    if info.st_nlink > 1:
                        found[info.st_ino, info.st_size] += 1
            with self._lock:
                cached[marker.digest] = found
        return found


def _size(files: Counter[tuple[int, int]]) -> int:
    return sum(size * count for (_, size), count in files.items())
