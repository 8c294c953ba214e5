"""Brings an opened cache to today's format.

The work is a queue of small steps, each found by looking at the cache and not at a note of earlier
runs. So a step that a crash has interrupted is found again, and so is whatever an earlier release
has written after a rollback. Each step is atomic, or changes last what shows that it is needed.

No model depends on the migration of another, and only a waiting import cannot be mounted before
its own. A step that fails or has to wait therefore holds up nothing else.
"""

import logging
import os
import stat
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from gpustack_delivery.errors import HostError
from gpustack_delivery.ports import Clock
from gpustack_delivery.store.checks.comparing import restore_permissions
from gpustack_delivery.store.files import log_host_error, read_record, walk
from gpustack_delivery.store.layout import CacheRoot, digest_folders
from gpustack_delivery.store.ledger.digests import DigestRecords
from gpustack_delivery.store.markers import Marker, read_marker
from gpustack_delivery.store.trees import Trees
from gpustack_delivery.store.upgrades import first_check
from gpustack_delivery.store.upgrades.markers import converted

RUN_SECONDS: Final = 0.5
"""How long a run goes on beginning steps, so that a large cache does not delay the start."""
MOST_FILES: Final = 10_000
"""A tree with more files would make one step too long, and gets its modes at its next check."""
_READ_ONLY_MODES: Final = frozenset({stat.S_IFREG | 0o444, stat.S_IFDIR | 0o555})
_NO_PEER_MESSAGE: Final = "no node holds"
"""This is in records that are already written, and must not follow a rewording of today's text."""
_log = logging.getLogger(__name__)

type _Step = Callable[[], None]


class Migration:
    """The steps that one cache still needs. Only one thread at a time may call its methods.

    Args:
        publish_import: publishes a verified tree from a folder, or raises a HostError.
    """

    def __init__(
        self,
        root: CacheRoot,
        trees: Trees,
        records: DigestRecords,
        publish_import: Callable[[Path, Marker], None],
        clock: Clock,
    ) -> None:
        self._root = root
        self._trees = trees
        self._records = records
        self._publish_import = publish_import
        self._clock = clock
        self._pending: deque[_Step] = deque()

    def start(self) -> None:
        """Find the steps and do the first run. The cache is locked, and its records are loaded."""
        self._pending = deque([self._find_imports, *self._steps()])
        self.run()

    def run(self) -> None:
        """Do steps for up to `RUN_SECONDS`. One that fails is logged, and left for the next run."""
        deadline = self._clock.monotonic() + RUN_SECONDS
        failed = []
        while self._pending and self._clock.monotonic() < deadline:
            step = self._pending.popleft()
            failed.append(step)
            with log_host_error("data of an earlier release not migrated, will try again"):
                step()
                failed.pop()
        self._pending += failed

    def _steps(self) -> Iterator[_Step]:
        for digest, record in self._records.all().items():
            # The first builds recorded no source. Without one, a failure holds up every source,
            # which is wrong if only peers were tried.
            if not record.source and _NO_PEER_MESSAGE in record.message:
                yield partial(self._records.amend_failure, digest, record.failed_at, source="peers")
        for marker in self._trees.markers():
            yield from self._steps_of_tree(marker)

    def _steps_of_tree(self, marker: Marker) -> Iterator[_Step]:
        if first_check.is_due(marker):
            yield partial(self._store_marker, marker)
        if marker.file_count <= MOST_FILES:
            yield partial(self._restore_modes, self._root.folder_of(marker.digest) / "tree")

    def _find_imports(self) -> None:
        """Put first the trees that `import` of 0.3.0 or earlier left for a plugin to publish."""
        for digest, folder in digest_folders(self._root.imported).items():
            self._pending.appendleft(partial(self._publish, digest, folder))

    def _publish(self, digest: str, folder: Path) -> None:
        marker = read_marker(folder, digest)
        if marker is None:
            _log.error("a model was damaged after its import; import it again: %s", digest)
            with suppress(OSError):  # the next import resumes from its intact files
                folder.rename(self._root.import_of(digest))
            return
        if marker.was_open_to_all:
            self._flag_published_copy(digest)
        self._publish_import(folder, marker)
        if published := self._trees.marker(digest):
            self._pending += self._steps_of_tree(published)

    def _flag_published_copy(self, digest: str) -> None:
        """Store an import's flag in the published copy, if any, which stays in place of it."""
        if present := self._trees.marker(digest):
            self._trees.record_check(present, replace(present, was_open_to_all=True))
            stored = read_marker(self._root.folder_of(digest), digest)
            if stored and not stored.was_open_to_all:
                raise HostError(f"the marker of {digest} cannot be written")

    def _store_marker(self, marker: Marker) -> None:
        """Replace an old marker with what was read from it."""
        path = self._root.folder_of(marker.digest) / "marker"
        record = read_record(path)
        if record and converted(record, path) != record:
            self._trees.record_check(marker, marker)

    def _restore_modes(self, tree: Path) -> None:
        """Give today's modes to a tree that the first builds have write-protected.

        This takes no permission away, so Pods that have the tree mounted are not disturbed.
        """
        with suppress(OSError):  # every check of the tree restores its modes too, or reports it
            top = tree.lstat()
            if top.st_mode not in _READ_ONLY_MODES:
                return
            for found in walk(tree):
                info = os.lstat(found.path)
                if info.st_mode in _READ_ONLY_MODES:
                    restore_permissions(found.path, info)
            restore_permissions(tree, top)
