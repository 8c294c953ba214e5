"""What a collection may remove, and in which order.

The order is oldest use first. A tree is a candidate when no Pod references it, it is not pinned,
nothing downloads it, and it has been unreferenced for ten minutes. Partial downloads and failure
records expire by age, regardless of disk usage. How much to remove is not decided here: the
collector removes one candidate at a time and measures again.

Rules: NS-GC-02..07.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from dataclasses import dataclass
from typing import Final

GRACE_SECONDS: Final = 600.0
STALE_SECONDS: Final = 24 * 3600.0


@dataclass(frozen=True, slots=True)
class StoredTree:
    """A published tree: its size by its marker; its last use, or its publication if never used."""

    digest: str
    size_bytes: int
    last_used: float


@dataclass(frozen=True, slots=True)
class Partial:
    """The unfinished download of a digest, and when a mount last requested it."""

    digest: str
    last_requested: float


@dataclass(frozen=True, slots=True)
class FailureRecord:
    """A digest that failed, and when it failed last."""

    digest: str
    failed_at: float


def last_use(used_at: float | None, published_at: float, now: float) -> float:
    """Return when a tree was last in use; its publication counts, too.

    A use on record may be that of an earlier copy, which was damaged and delivered again.
    """
    noted = published_at if used_at is None else used_at
    return min(noted, published_at, key=lambda moment: _age(moment, now))


def choose_trees(
    trees: Iterable[StoredTree],
    *,
    referenced: Set[str],
    pinned: Set[str],
    downloading: Set[str],
    now: float,
) -> tuple[StoredTree, ...]:
    """Return the removable trees, least recently used first, ties by digest."""
    kept = {"referenced": referenced, "pinned": pinned, "downloading": downloading}
    candidates = (tree for tree in trees if not why_kept(tree, **kept, now=now))
    return tuple(sorted(candidates, key=lambda tree: (tree.last_used, tree.digest)))


def why_kept(
    tree: StoredTree,
    *,
    referenced: Set[str],
    pinned: Set[str],
    downloading: Set[str],
    now: float,
) -> str:
    """Return why a tree must be kept, or "" if it is removable."""
    if tree.digest in referenced:
        return "a Pod mounts it"
    if tree.digest in pinned:
        return "it is pinned"
    if tree.digest in downloading:
        return "it is being downloaded"
    if _age(tree.last_used, now) < GRACE_SECONDS:
        return f"a Pod used it in the last {GRACE_SECONDS / 60:.0f} minutes"
    return ""


def choose_partials(
    partials: Iterable[Partial], *, downloading: Set[str], now: float
) -> tuple[str, ...]:
    """Return the digests whose partial no attempt writes and no mount has requested in 24 hours."""
    return tuple(
        partial.digest
        for partial in partials
        if partial.digest not in downloading and _age(partial.last_requested, now) >= STALE_SECONDS
    )


def choose_failures(
    failures: Iterable[FailureRecord], *, present: Set[str], now: float
) -> tuple[str, ...]:
    """Return the digests whose failure record has expired, 24 hours after the last failure.

    `present` names every digest that is published, partly on disk or being materialized: those keep
    theirs.
    """
    return tuple(
        failure.digest
        for failure in failures
        if failure.digest not in present and _age(failure.failed_at, now) >= STALE_SECONDS
    )


def _age(noted: float, now: float) -> float:
    """Return the age of a timestamp.

    A future time was written before the clock was set back, so its real age is unknown. Using the
    distance keeps it from protecting anything until that date.
    """
    return abs(now - noted)
