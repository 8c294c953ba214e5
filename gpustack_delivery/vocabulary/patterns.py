"""The glob patterns that select an artifact's files.

Patterns match as `fnmatch.fnmatchcase` does: case-sensitive, `*` and `?` cross `/`. A pattern that
ends in `/` means everything below. An empty allow list keeps every file; ignore wins.

Rule: AR-RES-05.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase

from gpustack_delivery.vocabulary.manifest import ManifestEntry


@dataclass(frozen=True, slots=True)
class Patterns:
    """An artifact's allowPatterns and ignorePatterns."""

    allow: tuple[str, ...] = ()
    ignore: tuple[str, ...] = ()

    def keeps(self, path: str) -> bool:
        """Return whether a path is selected."""
        if any(matches(pattern, path) for pattern in self.ignore):
            return False
        return not self.allow or any(matches(pattern, path) for pattern in self.allow)

    def filter(self, entries: Iterable[ManifestEntry]) -> tuple[ManifestEntry, ...]:
        """Return the selected entries, in their order."""
        return tuple(entry for entry in entries if self.keeps(entry.path))


def matches(pattern: str, path: str) -> bool:
    """Return whether one pattern matches a path."""
    return fnmatchcase(path, pattern + "*" if pattern.endswith("/") else pattern)
