"""The glob patterns that select an artifact's files.

Patterns match as `fnmatch.fnmatchcase` does: case-sensitive, `*` and `?` cross `/`. A pattern that
ends in `/` means everything below. An empty allow list keeps every file; ignore wins.
"""

import glob
import re
from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from fnmatch import fnmatchcase
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import ResolutionReason, SourceError

MAX_FILES: Final = 100_000
MAX_WALKED: Final = 1_000_000
"""The most files and folders that a listing may have, selected or not; it stops endless ones."""

# How many unselected paths are remembered at each depth: in the root, one level down, and anywhere
# deeper. The files that weights need are near the root, so deep files must not crowd them out.
_NAMES_PER_LEVEL: Final = 10_000


@dataclass(frozen=True, slots=True)
class Patterns:
    """An artifact's allowPatterns and ignorePatterns."""

    allow: tuple[str, ...] = ()
    ignore: tuple[str, ...] = ()

    def keeps(self, path: str) -> bool:
        """Return whether a path is selected.

        An ignore pattern wins over an allow pattern, and an empty allow list allows every path. The
        function `matches` defines the syntax of one pattern.

        Rule: AR-RES-05.
        """
        if self.ignores(path):
            return False
        return not self.allow or any(matches(pattern, path) for pattern in self.allow)

    def ignores(self, path: str) -> bool:
        """Return whether a path matches an ignore pattern."""
        return any(matches(pattern, path) for pattern in self.ignore)

    def may_keep_below(self, folder: str) -> bool:
        """Return False if no path below a folder can be selected, whatever is in it."""
        below = f"{folder}/"
        if any(one.endswith(("*", "/")) and matches(one, below) for one in self.ignore):
            return False
        return not self.allow or any(_may_match(one, below) for one in self.allow)

    def filter(self, entries: Iterable[ManifestEntry]) -> tuple[ManifestEntry, ...]:
        """Return the selected entries, in their order."""
        return tuple(entry for entry in entries if self.keeps(entry.path))


EVERYTHING: Final = Patterns()


def matches(pattern: str, path: str) -> bool:
    """Return whether one pattern matches a path.

    Rule: AR-RES-05.
    """
    if pattern.endswith("/"):
        pattern += "*"
    return fnmatchcase(path, pattern)


def pattern_for(path: str) -> str:
    """Return a pattern for this path that is safe to print: `?` replaces what is unprintable."""
    return "".join(one if one.isprintable() else "?" for one in glob.escape(path))


def _may_match(pattern: str, below: str) -> bool:
    """Return whether a pattern could match a path in a folder, judging by its literal prefix."""
    start = re.split(r"[*?\[]", pattern)[0]
    is_open = start != pattern or pattern.endswith("/")
    return start.startswith(below) or (is_open and below.startswith(start))


class Omission(Enum):
    """The kinds of content in a bucket or a registry that a mount cannot include."""

    EMPTY_FOLDER = auto()
    FOLDER_WITH_DATA = auto()
    """An object that has content and a key that ends in a slash."""
    ARCHIVE = auto()
    UNNAMED_LAYER = auto()
    CONFIG_BLOB = auto()


class FileSelection:
    """Applies patterns while a source is being listed.

    Filtering during the listing means that unselected files do not count towards `MAX_FILES` and
    are not validated. A bounded number of their names is kept, for the warnings about the patterns.

    Args:
        also: paths to select regardless of the patterns.

    Attributes:
        paths: every selected path, and enough of the others to show what each pattern matches.
        unlisted: selected paths that were left out because the source has no digest for them.
        omitted: other parts of the source that a mount will lack, each with the reason.
    """

    def __init__(self, patterns: Patterns = EVERYTHING, also: Container[str] = ()) -> None:
        self.patterns = patterns
        self.paths: list[str] = []
        self.unlisted: list[str] = []
        self.omitted: dict[str, Omission] = {}
        self._also = also
        self._taken = 0
        self._named = Counter[int]()
        self._unmatched = {*patterns.allow, *patterns.ignore}

    def wants(self, path: str) -> bool:
        """Return whether a file would be selected, without recording it."""
        return path in self._also or self.patterns.keeps(path)

    def takes(self, path: str) -> bool:
        """Record a file of the source, and return whether it is selected.

        Raises:
            SourceError: `ManifestTooLarge`.
        """
        if not self.wants(path):
            self._leave(path)
            return False
        self._taken += 1
        if self._taken > MAX_FILES:
            raise SourceError(
                ResolutionReason.MANIFEST_TOO_LARGE,
                f"over {MAX_FILES:,} files are selected; leave some out with patterns",
            )
        self.paths.append(path)
        return True

    def enters(self, folder: str) -> bool:
        """Return whether a folder must be listed; if not, record its name in place of its files."""
        if self.patterns.may_keep_below(folder):
            return True
        self._leave(f"{folder}/")
        return False

    def _leave(self, path: str) -> None:
        level = min(path.count("/"), 2)
        self._named[level] += 1
        if self._named[level] <= _NAMES_PER_LEVEL:
            self.paths.append(path)
            return
        matching = {pattern for pattern in self._unmatched if matches(pattern, path)}
        if matching:
            self._unmatched -= matching
            self.paths.append(path)


def check_walked(entries: int) -> None:
    """Abort a listing that has had more than `MAX_WALKED` entries so far.

    Raises:
        SourceError: `ManifestTooLarge`.
    """
    if entries > MAX_WALKED:
        raise SourceError(
            ResolutionReason.MANIFEST_TOO_LARGE,
            f"the source lists over {MAX_WALKED:,} files and folders, selected or not; give the "
            "model a repository or a prefix of its own",
        )
