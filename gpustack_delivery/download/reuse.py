"""Takes files from the node's published trees instead of downloading them again.

Two revisions of a model often have most of their files in common. A file is reused if all of these
are true:

1. A published tree lists a file with the same digest and size, and it is larger than
   `SAMPLE_BYTES`.
2. The origin serves a random range of the file to the artifact's credential, and the local
   file has the same bytes there. This *sample* proves access: knowing a file's digest must not be
   enough to get another namespace's file.
3. The ingest hashes the local file again and gets the listed digest, so damage does not spread.

A download that replaces a damaged tree first takes that tree's intact files. They need no sample,
because they belong to the same manifest digest, just like the files of a partial download.

A file is *shared*, by a reflink or a hard link, where that is possible. Otherwise it is copied. If
both fail, the file is still missing afterwards, and is downloaded.

Files are processed on several threads, and no two threads work on the same file. Apart from the
thread-safe store, the threads share only `_Reuse.unshared`, to which they append, and
`AccessProofs.origin_failed`, which is never reset.
"""

import logging
import os
import secrets
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from io import RawIOBase
from operator import call
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.host.threads import in_parallel
from gpustack_delivery.store.checks.comparing import compare_folder
from gpustack_delivery.store.files import open_nofollow
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.sealed import DamagedCopyError
from gpustack_delivery.store.sharing import SMALL_BYTES, Content, Copy
from gpustack_delivery.store.trees import Trees
from gpustack_delivery.store.workers import HASHERS, Task

SAMPLE_BYTES: Final = SMALL_BYTES
"""The size of the range that proves access. A file that is no larger is simply downloaded."""
_THREADS: Final = max(HASHERS, 8)  # each thread waits for the origin, and then hashes
_log = logging.getLogger(__name__)

Sample = Callable[[ManifestEntry, int, int], bytes]
"""Returns a file's bytes between two offsets, as the origin sends them."""


@dataclass(slots=True)
class AccessProofs:
    """Fetches small random ranges of files as proof of access, until the origin first fails.

    The failure is not reported here. The files are downloaded instead, and the download reports the
    failure if it meets it too. A file of another size fails only its own sample.
    """

    sample: Sample
    origin_failed: bool = False

    def of(self, entry: ManifestEntry) -> tuple[int, bytes] | None:
        """Return a random offset in a file and the origin's bytes there, or None after a failure.

        The file must be larger than `SAMPLE_BYTES`.
        """
        if self.origin_failed:
            return None
        begin = secrets.randbelow(entry.size_bytes - SAMPLE_BYTES)
        try:
            return begin, self.sample(entry, begin, begin + SAMPLE_BYTES)
        except AttemptError as error:
            if error.reason is not FailureReason.INTEGRITY_MISMATCH:  # a mismatch affects one file
                self.origin_failed = True
            return None


def reuse_files(
    ingest: Ingest,
    trees: Trees,
    *,
    sample: Sample | None,
    reserve: Callable[[], None],
    hashed: Callable[[int], None] = lambda _: None,
    cancelled: Callable[[], bool] = lambda: False,
) -> None:
    """Link or copy a download's missing files from the node's published trees that have them.

    Args:
        sample: fetches the proof of access. If it is None, no other digest's tree is used.
        reserve: reserves disk space. It is called once, after sharing, which needs no space, and
            before copying.
        hashed: is called with the size of each piece of a file that is shared or copied.

    Raises:
        AttemptError: `Canceled`, a failure of the disk, or whatever `reserve` raises.
        HostError: a damaged tree cannot be removed.
    """
    # Cached, because it is called for every reused file before publishing, and reads every tree.
    saw_damage = cache(trees.watch_damage())
    reuse = _Reuse(ingest, trees, hashed, saw_damage)
    digest = ingest.manifest.digest
    old = trees.damaged_copy(digest)
    if old is not None:
        with suppress(OSError):  # restores modes, without which the files would have to be copied
            compare_folder(old, ingest.manifest)
        own = ((each, Copy(digest, old / each.path, linkable=True)) for each in ingest.missing())
        _run((partial(reuse.salvage, *each) for each in own), cancelled)
    if sample is not None:
        missing = ingest.missing().keys() - {entry for entry, _ in reuse.unshared}
        copies = trees.copies(missing)
        same = defaultdict[Content, list[ManifestEntry]](list)
        for entry in filter(copies.has, missing):
            same[entry.content].append(entry)
        proofs = AccessProofs(sample)
        shares = (partial(reuse.share, each, copies.of(each[0]), proofs) for each in same.values())
        _run(shares, cancelled)
    reserve()
    _run((partial(reuse.copy, *unshared) for unshared in reuse.unshared), cancelled)


@dataclass(slots=True)
class _Reuse:
    """Links or copies single files from published trees into a download.

    Args:
        saw_damage: returns whether any tree has been found damaged since the reuse began. That tree
            may share blocks with a reused file, which is then hashed again before publishing.
        unshared: the files that may be reused but could not be shared, and are to be copied.
    """

    ingest: Ingest
    trees: Trees
    hashed: Callable[[int], None]
    saw_damage: Callable[[], bool]
    unshared: list[tuple[ManifestEntry, Copy]] = field(default_factory=list)

    def salvage(self, entry: ManifestEntry, copy: Copy) -> None:
        """Link an intact file from the damaged tree being replaced, or queue it for copying."""
        with suppress(DamagedCopyError):
            if not self.ingest.reuse(entry, copy, self.hashed, self.saw_damage):
                self.unshared.append((entry, copy))

    def share(self, entries: list[ManifestEntry], copies: list[Copy], proofs: AccessProofs) -> None:
        """Link identical files from other cached trees, if a range from the origin proves access.

        A file that cannot be hard-linked or reflinked is queued for copying.
        """
        proof = proofs.of(entries[0])
        if proof is None:
            return
        begin, sample = proof
        copies = [copy for copy in copies if _read_sample(copy.path, begin) == sample]
        for entry in entries:
            if not any(self._take(entry, copy) for copy in copies):
                intact = [copy for copy in copies if self.trees.has(copy.tree)]
                if intact:
                    self.unshared.append((entry, intact[0]))

    def copy(self, entry: ManifestEntry, copy: Copy) -> None:
        """Copy a file that could not be linked, and discard its source tree if it is damaged."""
        marker = self.trees.marker(copy.tree)
        try:
            with os.fdopen(open_nofollow(copy.path), "rb", buffering=0) as file:
                intact = self.ingest.copy(entry, partial(self._read, file))
        except OSError as error:  # its tree was collected, or cannot be read
            _log.info("not copied, will be downloaded: path=%a error=%s", entry.path, error)
            return
        if not intact and marker and copy.tree != self.ingest.manifest.digest:
            damage = f"{entry.path!r}: it does not have its digest"
            self.trees.discard_damaged(marker, damage, entry)

    def _read(self, file: RawIOBase, view: memoryview) -> int:
        count = file.readinto(view) or 0
        self.hashed(count)
        return count

    def _take(self, entry: ManifestEntry, copy: Copy) -> bool:
        marker = self.trees.marker(copy.tree)
        try:
            return self.ingest.reuse(entry, copy, self.hashed, self.saw_damage)
        except DamagedCopyError as damage:
            if marker:
                self.trees.discard_damaged(marker, str(damage), entry)
            return False


def _run(tasks: Iterable[Task], cancelled: Callable[[], bool]) -> None:
    in_parallel(call, tasks, threads=_THREADS, stop=cancelled)
    if cancelled():
        raise AttemptError(FailureReason.CANCELED)


def _read_sample(path: Path, begin: int) -> bytes | None:
    try:
        with os.fdopen(open_nofollow(path), "rb", buffering=0) as file:
            return os.pread(file.fileno(), SAMPLE_BYTES, begin)
    except OSError:  # its tree was collected, or cannot be read
        return None
