"""How much room published trees take, files that several of them link counted once.

A marker says how large a tree is to its reader. On the disk a linked file stands once, and removing
one of its trees frees nothing of it. Trees are looked through when somebody asks, and again after a
publication that linked files; until then nothing can have come to be shared.

`trees` owns one. Rules: NS-RES-05, NS-GC-02.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gpustack_delivery.node.cache import hex_of, walk
from gpustack_delivery.node.markers import Marker


class Occupancy:
    """The files of more than one name in a cache's published trees. Thread-safe.

    Args:
        published: the directory of the trees.
    """

    def __init__(self, published: Path) -> None:
        self._published = published
        self._lock = threading.Lock()
        self._shared: dict[str, Counter[tuple[int, int]]] = {}  # inode and size, by tree

    def linked(self) -> None:
        """Look through every tree again when next asked: files of any may have new names."""
        with self._lock:
            self._shared = {}

    def removed(self, digest: str) -> None:
        """Forget a tree."""
        with self._lock:
            self._shared.pop(digest, None)

    def total_bytes(self, markers: Iterable[Marker]) -> int:
        """Return the room that trees take together."""
        once: set[tuple[int, int]] = set()
        total = 0
        for marker in markers:
            shared = self._shared_files(marker)
            total += marker.size_bytes - _size(shared)
            once |= shared.keys()
        return total + sum(size for _, size in once)

    def own_bytes(self, marker: Marker, markers: Iterable[Marker]) -> int:
        """Return what the removal of a tree would free while the others stay."""
        others = [other for other in markers if other.digest != marker.digest]
        return self.total_bytes([marker, *others]) - self.total_bytes(others)

    def _shared_files(self, marker: Marker) -> Counter[tuple[int, int]]:
        """Return a tree's files that have other names, each as often as it stands there."""
        with self._lock:
            cached = self._shared
            known = cached.get(marker.digest)
        if known is not None:
            return known
        found: Counter[tuple[int, int]] = Counter()
        with suppress(OSError):  # taken out meanwhile, or a disk in trouble that others tell of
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
