"""Checks published trees for damage, and discards the damaged ones.

Before a tree is mounted, the names, sizes and modes of its files are compared with its manifest.
Only files that were modified since they were last verified are hashed again. A small, unchanged
tree is checked without a lock. Any other check takes the tree's lock, so that when several Pods
mount a tree at once, its files are hashed only once.

A tree is "due" if it should get such a check in the background, without waiting for a mount. Every
result goes through `Checker._act_on`, which discards a damaged tree. A tree that merely cannot be
read is kept, unless the errors persist (see `unreadable`).
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.host.keyed_locks import KeyedLocks, Waiting
from gpustack_delivery.ports import Clock
from gpustack_delivery.store.checks.judging import Judgement, State, judge
from gpustack_delivery.store.checks.tree_check import TreeCheck
from gpustack_delivery.store.checks.unreadable import UnknownTrees
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.listings import Listings
from gpustack_delivery.store.markers import Marker, is_same_tree
from gpustack_delivery.store.upgrades import first_check

MANY_FILES: Final = 1000
"""Checking a tree with more files than this takes long enough to delay other CSI calls."""


class CheckedTrees(Protocol):
    """The part of `Trees` that a checker uses."""

    def marker(self, digest: str) -> Marker | None:
        """Return the metadata of a digest's published tree, or None if there is no such tree."""

    def discard_damaged(
        self, marker: Marker, damage: str, entry: ManifestEntry | None = None
    ) -> None:
        """Move a damaged tree to the trash, unless it has been replaced."""

    def record_check(self, marker: Marker, checked: Marker) -> None:
        """Store `checked` as a tree's metadata after its files were verified again."""


class Checker:
    """Checks one cache's trees for damage, and discards the damaged ones. Thread-safe.

    `_checking` has one lock per digest, which is held during a long check. `_postponed` and
    `stopping` need no lock, since each access is a single atomic operation. A tree can be replaced
    during a check, so a result is acted on only if the same tree is still published.

    `check` and `check_file` return whether the tree is intact. All checks raise a HostError if the
    tree cannot be read, or if a damaged tree cannot be moved to the trash. False does not prove
    damage: it is also returned after `stop`, and if the tree was replaced during the check.
    """

    def __init__(self, trees: CheckedTrees, root: CacheRoot, clock: Clock) -> None:
        self.listings = Listings(root.published, clock)
        self._trees = trees
        self._root = root
        self._hashing = Hashing()
        self.unknown = UnknownTrees(root, clock, self._hashing)
        self._checking = KeyedLocks()
        self._postponed: set[str] = set()
        self.stopping = False

    def stop(self) -> None:
        """Cancel the running checks for shutdown. No result is acted on after this."""
        self.stopping = True

    def check(self, marker: Marker, waiting: Waiting = nullcontext, *, keep: bool = False) -> bool:
        """Return whether a tree is intact, hashing changed files; discard it if it is damaged.

        Args:
            waiting: is entered if the check takes long.
            keep: whether to keep the tree's manifest in memory.
        """
        digest = marker.digest
        if marker.file_count <= MANY_FILES and not self.is_due(marker):
            check = self._new_check(marker, keep=keep)
            intact = self._act_on(marker, judge(check.files))
            if not (intact and check.outdated):
                return intact
        with waiting(), self._checking.locked(digest):
            self._postponed.discard(digest)
            current = self._trees.marker(digest)
            if current is None:
                return False
            check = self._new_check(current, keep=keep)
            last = self.unknown.all().get(digest)
            unreadable = None if last is None else last.file
            judgement = check.everything(unreadable, lambda: self.stopping)
            intact = self._act_on(current, judgement)
            if intact:
                self.unknown.discard(digest)
                if check.outdated:
                    self._trees.record_check(current, check.verified_marker())
            return intact

    def inspect(self, marker: Marker, *, files: bool) -> None:
        """Check a tree without hashing, and discard it if it is damaged.

        If some files need hashing, a background check is scheduled.

        Args:
            files: whether to check the files' metadata too, and not only the marker.
        """
        check = self._new_check(marker)
        step = check.files if files else check.records
        intact = self._act_on(marker, judge(step))
        if intact and check.outdated:
            self.postpone(marker.digest)

    def check_file(
        self, marker: Marker, path: Path, entry: ManifestEntry, hashed: Callable[[int], None]
    ) -> bool:
        """Hash a tree's file, or a copy of it at `path`, and discard the tree if it is damaged.

        Args:
            hashed: is called with the size of each part. It may wait, and no file is open then.
        """

        def ended() -> bool:
            return not self._is_current(marker)

        judgement = self._new_check(marker).content(path, entry, ended, hashed, pauses=True)
        return self._act_on(marker, judgement)

    def postpone(self, digest: str) -> None:
        """Schedule a background check of a tree."""
        self._postponed.add(digest)

    def is_due(self, marker: Marker) -> bool:
        """Return whether `check` should be called for a tree soon, even if no Pod asks for it."""
        digest = marker.digest
        return (
            digest in self._postponed or digest in self.unknown.all() or first_check.is_due(marker)
        )

    def _act_on(self, marker: Marker, judgement: Judgement) -> bool:
        """Discard the tree if the result shows damage, and return whether the tree is intact."""
        if not self._is_current(marker):
            return False  # the check was cut short, or was of a tree that has been replaced
        if judgement.intact:
            return True
        if judgement.state is State.UNKNOWN:
            self.unknown.raise_unless_lasting(marker.digest, judgement)
        damage = judgement.reason
        entry_in_tree = None
        if judgement.file is not None:
            path, entry = judgement.file
            damage = f"{entry.path!r}: {damage}"
            if path.is_relative_to(self._folder(marker) / "tree"):
                entry_in_tree = entry
        self._trees.discard_damaged(marker, damage, entry_in_tree)
        return False

    def _is_current(self, marker: Marker) -> bool:
        return not self.stopping and is_same_tree(self._trees.marker(marker.digest), marker)

    def _new_check(self, marker: Marker, *, keep: bool = False) -> TreeCheck:
        listing = partial(self.listings.get, marker.digest, keep=keep)
        return TreeCheck(self._folder(marker), marker, listing, self._hashing)

    def _folder(self, marker: Marker) -> Path:
        return self._root.folder_of(marker.digest)
