"""Decides when a tree that cannot be read counts as damaged.

A tree stays unknown until a complete check succeeds. It is treated as damaged only if the errors
persist for half an hour while other reads and writes succeed, which is how a bad sector behaves.
"""

import errno
import hashlib
import threading
from dataclasses import dataclass, replace
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.errors import HostError
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.ports import Clock
from gpustack_delivery.store.checks.comparing import compare
from gpustack_delivery.store.checks.judging import Judgement, judge
from gpustack_delivery.store.layout import LAYOUT, CacheRoot

LASTING_SECONDS: Final = 1800.0
_GAP_SECONDS: Final = LASTING_SECONDS / 4
"""The most time that counts between two failed checks. No check runs while the whole disk is down,
so the errors before and after an outage say nothing about the time between them.
"""
_LAYOUT: Final = ManifestEntry(
    "layout", len(LAYOUT), f"sha256:{hashlib.sha256(LAYOUT).hexdigest()}"
)
_OUT_OF_RESOURCES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})


@dataclass(frozen=True, slots=True)
class _Failures:
    """A tree's last read error, and how long it has been unreadable while the disk worked."""

    last: Judgement
    at: float
    seconds: float = 0.0


class UnknownTrees:
    """The trees whose last check hit an I/O error, so that they may be damaged. Thread-safe.

    `_adding` serializes the recording of failures. It is held during a test of the disk, so `all`
    and `discard` do not take it. They use single, atomic dictionary operations instead.
    """

    def __init__(self, root: CacheRoot, clock: Clock, hashing: Hashing) -> None:
        self._root = root
        self._clock = clock
        self._hashing = hashing
        self._adding = threading.Lock()
        self._failures: dict[str, _Failures] = {}

    def all(self) -> dict[str, Judgement]:
        """Return the result of each unreadable tree's last check, by digest."""
        return {digest: failures.last for digest, failures in self._failures.copy().items()}

    def raise_unless_lasting(self, digest: str, judgement: Judgement) -> None:
        """Record a tree's read error, and raise unless such errors have lasted half an hour.

        Raises:
            HostError: the errors have not persisted for long enough to count as damage.
        """
        with self._adding:
            now = self._clock.monotonic()
            before = self._failures.get(digest) or _Failures(judgement, now)
            last = replace(judgement, file=judgement.file or before.last.file)
            seconds = before.seconds + min(now - before.at, _GAP_SECONDS)
            failures = _Failures(last, now, seconds)
            self._failures[digest] = failures
            if judgement.error_number in _OUT_OF_RESOURCES or not self._disk_works():
                failures = _Failures(last, now)
                self._failures[digest] = failures
        if failures.seconds < LASTING_SECONDS:
            self._root.probe(writable=False)  # raises a better message if the whole disk is down
            raise HostError(f"the cached model cannot be read, will try again: {judgement.reason}")

    def discard(self, digest: str) -> None:
        """Forget a tree that was read without an error, or that is gone."""
        self._failures.pop(digest, None)

    def _disk_works(self) -> bool:
        """Return whether an uncached read and a write succeed; a network disk can fail only one."""
        path = self._root.path / _LAYOUT.path
        read = judge(lambda: compare(path, _LAYOUT, self._hashing, uncached=True))
        return read.intact and self._root.accepts_writes()
