"""Assembles a repository's tree from listings and detects incomplete ones.

A mirror that ignores `recursive` returns folders without their content. Git has no empty folders,
so a folder with no known entries is listed separately.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import FileSelection, Patterns, check_walked
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.sources.api import unavailable

# A gated repository may show these files to everybody.
_MODEL_CARD: Final = re.compile(
    r"(?:.*/)?(?:readme|licen[cs]e|notice)[^/]*|.*\.(?:md|html?|pdf|png|jpe?g|gif|svg|webp|mp4)",
    re.IGNORECASE,
)
_DESCRIPTION_BYTES: Final = 64 << 10


class Tree:
    """Collects the selected files of one commit from a hub's listings of its folders."""

    def __init__(self, selection: FileSelection) -> None:
        self.selection = selection
        self.files: list[ManifestEntry] = []
        self._unopened: set[str] = set()
        self._populated: set[str] = set()
        self._counted = 0

    def to_list(self) -> Iterator[str]:
        """Yield the folders to list: the root (""), then each needed one without known entries.

        Raises:
            SourceError: the caller listed a folder and found nothing in it.
        """
        yield ""
        while waiting := sorted(self._unopened):
            for folder in waiting:
                # An earlier listing may have included it.
                if folder not in self._unopened or not self.selection.enters(folder):
                    self._unopened.discard(folder)
                    continue
                yield folder
                if folder in self._unopened:
                    raise unavailable(
                        f"the hub names the folder {folder!a:.200} but lists no file in it"
                    )

    def count(self, entries: int) -> None:
        """Count a page against the limit on listed entries; an empty page counts as one entry.

        Raises:
            SourceError: `ManifestTooLarge`.
        """
        self._counted += max(1, entries)
        check_walked(self._counted)

    def add_file(self, path: str, listed: str, read: Callable[[], ManifestEntry]) -> None:
        """Add a file from the listing of the folder `listed`; call `read` only if selected."""
        self._mark_ancestors(path, listed)
        if self.selection.takes(path):
            self.files.append(read())

    def add_folder(self, path: str, listed: str) -> None:
        """Add a folder from the listing of the folder `listed`."""
        self._mark_ancestors(path, listed)
        if path not in self._populated:
            self._unopened.add(path)

    def _mark_ancestors(self, path: str, listed: str) -> None:
        if listed and not path.startswith(f"{listed}/"):
            raise unavailable(f"the hub cannot list the folder {listed!a:.200} by itself")
        while path := path.rpartition("/")[0]:
            if path in self._populated:
                break
            self._populated.add(path)
            self._unopened.discard(path)


class _Search(FileSelection):
    """A file selection that keeps nothing, and only finds the best path for an access check."""

    def wants(self, path: str) -> bool:
        return False

    def takes(self, path: str) -> bool:
        if self.patterns.keeps(path):
            self.paths = [min([*self.paths, path], key=_card_last)]
        return False

    def enters(self, folder: str) -> bool:
        return self.patterns.may_keep_below(folder) and all(map(_MODEL_CARD.fullmatch, self.paths))


def probed_path(
    at_root: Iterable[str], patterns: Patterns, list_tree: Callable[[FileSelection], object]
) -> str:
    """Choose the file that an access check requests: the first selected one by path.

    Files of the model card come last, because a gated repository may show them to everybody.

    Args:
        list_tree: walks the whole commit; called only if the root has no such file.

    Raises:
        SourceError: `EmptyManifest`.
    """
    search = _Search(patterns)
    for path in at_root:
        search.takes(path)
    if all(map(_MODEL_CARD.fullmatch, search.paths)):
        list_tree(search)
    if not search.paths:
        raise SourceError(ResolutionReason.EMPTY_MANIFEST, "the commit holds no selected file")
    return search.paths[0]


def proving_file(files: Iterable[ManifestEntry]) -> ManifestEntry:
    """Choose the file whose download proves access: preferably the smallest of 64 KiB or more.

    A hub may show the model card and small configuration files to everybody. A large file is a poor
    choice too, because a mirror may fetch all of it before it sends the first byte.
    """

    def rank(entry: ManifestEntry) -> tuple[bool, bool, int, str]:
        is_card = _card_last(entry.path)[0]
        distance = entry.size_bytes - _DESCRIPTION_BYTES
        return is_card, distance < 0, abs(distance), entry.path

    return min(files, key=rank)


def _card_last(path: str) -> tuple[bool, str]:
    return bool(_MODEL_CARD.fullmatch(path)), path
