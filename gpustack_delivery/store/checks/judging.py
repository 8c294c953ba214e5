"""Classifies the outcome of checking a published tree as intact, damaged or unknown.

A tree is damaged only if the filesystem returned a result and that result was wrong, such as a
missing file or a different hash. An I/O error gives the outcome "unknown", because a network volume
that stalls briefly returns errors for intact files. Every check goes through `judge`, so that all
checks make this distinction in the same way.

A tree stays unknown until a complete check succeeds. It is treated as damaged only if the errors
persist for half an hour while other reads and writes succeed, which is how a bad sector behaves.
"""

from __future__ import annotations

import errno
import hashlib
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Final

from gpustack_delivery.errors import HostFault
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.ports import Clock
from gpustack_delivery.store.checks.comparing import compare
from gpustack_delivery.store.files import is_absent
from gpustack_delivery.store.layout import LAYOUT, CacheRoot, errno_of
from gpustack_delivery.vocabulary.manifest import ManifestEntry

LASTING_SECONDS: Final = 1800.0
_GAP_SECONDS: Final = LASTING_SECONDS / 4
"""The most time that counts between two failed checks. No check runs while the whole disk is down,
so the errors before and after an outage say nothing about the time between them.
"""
_LAYOUT: Final = ManifestEntry(
    "layout", len(LAYOUT), f"sha256:{hashlib.sha256(LAYOUT).hexdigest()}"
)
_OUT_OF_RESOURCES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})


class State(Enum):
    """What a check has shown."""

    INTACT = auto()
    DAMAGED = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of a check.

    Args:
        reason: describes the damage or the error. An error's text names no file, so it may be shown
            in a Pod's events.
        error_number: the errno of an unknown result.
        file: the file that was hashed, if the check was of one file's content.
    """

    state: State
    reason: str = ""
    error_number: int = 0
    file: tuple[Path, ManifestEntry] | None = None


def judge(check: Callable[[], str]) -> Judgement:
    """Run a check that returns a description of the damage or "", and classify its outcome."""
    try:
        damage = check()
    except HostFault as fault:
        return Judgement(State.UNKNOWN, str(fault), errno_of(fault))
    except OSError as error:
        if not is_absent(error):
            return Judgement(State.UNKNOWN, str(error.strerror), errno_of(error))
        damage = "a file or directory is missing"
    return Judgement(State.DAMAGED if damage else State.INTACT, damage)


@dataclass(frozen=True, slots=True)
class _Failures:
    """A tree's last failed check, and for how long it has failed while everything else worked."""

    last: Judgement
    at: float
    seconds: float = 0.0


class UnknownTrees:
    """The trees whose last check had an unknown result. Thread-safe.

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
        """Return the last result of each of these trees, by digest."""
        return {digest: failures.last for digest, failures in self._failures.copy().items()}

    def raise_unless_lasting(self, digest: str, judgement: Judgement) -> None:
        """Record an unknown result, and return only if the tree now counts as damaged.

        Raises:
            HostFault: the errors have not persisted for long enough to count as damage.
        """
        with self._adding:
            now = self._clock.monotonic()
            before = self._failures.get(digest) or _Failures(judgement, now)
            last = replace(judgement, file=judgement.file or before.last.file)
            seconds = before.seconds + min(now - before.at, _GAP_SECONDS)
            self._failures[digest] = failures = _Failures(last, now, seconds)
            if judgement.error_number in _OUT_OF_RESOURCES or not self._disk_works():
                self._failures[digest] = failures = _Failures(last, now)
        if failures.seconds < LASTING_SECONDS:
            self._root.probe(writable=False)  # raises a better message if the whole disk is down
            raise HostFault(f"the cached model cannot be read, will try again: {judgement.reason}")

    def discard(self, digest: str) -> None:
        """Forget a tree that was read without an error, or that is gone."""
        self._failures.pop(digest, None)

    def _disk_works(self) -> bool:
        """Test a read past the page cache and a write, since a network disk can fail only one."""
        path = self._root.path / _LAYOUT.path
        read = judge(lambda: compare(path, _LAYOUT, self._hashing, uncached=True))
        return read.state is State.INTACT and self._root.accepts_writes()
