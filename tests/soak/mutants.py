"""Faulty plugins that the soak must catch; each breaks an ordering that crash safety needs.

The launcher patches a mutant into its forks. `proving` runs each one and expects the violation of
one specific invariant.
"""

import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from gpustack_delivery.host.linux import KernelDisk, KernelMounts
from gpustack_delivery.node.csi import mounting
from gpustack_delivery.store import ingest, trees
from gpustack_delivery.store.incoming import state
from gpustack_delivery.store.incoming.file import IncomingFile
from gpustack_delivery.store.ledger import references
from tests.soak.steps import KillPlan

Patch = pytest.MonkeyPatch
_POLL_SECONDS: Final = 0.05
_POLLS: Final = 40


@dataclass(frozen=True, slots=True)
class SoakMutant:
    """A deliberate bug in the plugin, and the soak run that must expose it.

    Args:
        mode: `crash`, `power` or `race`.
        message: a substring of the expected assertion message.
        plans: where the plugin dies.
    """

    name: str
    apply: Callable[[Patch], None]
    mode: str
    message: str
    plans: tuple[KillPlan, ...] = ()


def _noop(*_: Any, **__: Any) -> None:
    """Do nothing."""


def _verified_before_synced(patch: Patch) -> None:
    """Deliberate bug: mark a complete file as verified without syncing it."""
    patch.setattr(
        IncomingFile,
        "_sync",
        lambda self: (
            self.hashed_bytes == self.entry.size_bytes or KernelDisk().sync_file(self.path)
        ),
    )


def _marker_not_synced(patch: Patch) -> None:
    """Deliberate bug: write a tree's completion marker without syncing it."""
    sync_file = KernelDisk.sync_file

    def synced(self: Any, path: Path) -> None:
        if not path.name.startswith("marker"):
            sync_file(self, path)

    patch.setattr(KernelDisk, "sync_file", synced)


def _publication_not_synced(patch: Patch) -> None:
    """Deliberate bug: publish a tree without syncing the rename."""
    sync_directory = KernelDisk.sync_directory

    def synced(self: Any, path: Path) -> None:
        if path.name != "published":
            sync_directory(self, path)

    patch.setattr(KernelDisk, "sync_directory", synced)


def _checkpoint_ahead_of_bytes(patch: Patch) -> None:
    """Deliberate bug: write a checkpoint without syncing the file."""

    def saved(self: Any, checkpoint: Any) -> None:
        state.write_checkpoint(self.path, self.entry, checkpoint, self._workers.disk)
        self._saved = checkpoint.offset

    patch.setattr(IncomingFile, "_save", saved)


def _checkpoints_ignored(patch: Patch) -> None:
    """Deliberate bug: ignore checkpoints and restart every file."""
    patch.setattr(ingest, "read_checkpoint", _noop)


def _reference_after_bind(patch: Patch) -> None:
    """Deliberate bug: record a mount on disk after mounting, instead of before."""
    record = references.References.record
    bind = KernelMounts.bind_read_only
    late: list[Callable[[], None]] = []

    def bound(self: Any, source: Path, target: Path) -> None:
        bind(self, source, target)
        late.pop()()

    patch.setattr(
        references.References,
        "record",
        lambda self, reference: late.append(lambda: record(self, reference)),
    )
    patch.setattr(KernelMounts, "bind_read_only", bound)


def _reference_dropped_before_unmount(patch: Patch) -> None:
    """Deliberate bug: delete a mount's record before unmounting, instead of after."""
    unpublish = mounting.Mounter.unpublish

    def unpublished(self: Any, volume_id: str, target: str, *more: Any) -> None:
        self.cache.references.drop(target)
        unpublish(self, volume_id, target, *more)

    patch.setattr(mounting.Mounter, "unpublish", unpublished)


def _mounts_without_checking(patch: Patch) -> None:
    """Deliberate bug: bind-mount at every call, even if the target is already mounted."""
    patch.setattr(mounting.Mounter, "_is_mounted", lambda *_: False)
    patch.setattr(mounting.Mounter, "_clear", _noop)


def _removes_what_was_just_bound(patch: Patch) -> None:
    """Deliberate bug: evict a tree that was mounted after it was chosen for eviction.

    The removal waits for such a mount, to make the race likely.
    """
    remove = trees.Trees.remove

    def removed(self: Any, digest: str, *, in_use: Callable[[str], bool]) -> bool:
        for _ in range(_POLLS):
            threading.Event().wait(_POLL_SECONDS)
            if in_use(digest):
                threading.Event().wait(_POLL_SECONDS)  # the bind follows the record
                break
        self._held.clear()
        return remove(self, digest, in_use=lambda _: False)

    patch.setattr(trees.Trees, "remove", removed)


def _trash_kept(patch: Patch) -> None:
    """Deliberate bug: never empty the trash."""
    patch.setattr(trees.Trees, "empty_trash", _noop)


def _records_trusted(patch: Patch) -> None:
    """Deliberate bug: trust the mounts recorded on disk at startup, ignoring the mount table."""

    def rebuilt(self: Any, _: Iterable[Any]) -> frozenset[str]:
        found = [references._read(path) for path in self._root.references.glob("*.json")]
        self._by_target = {reference.target: reference for reference in found if reference}
        self.rebuilt = True
        return frozenset()

    patch.setattr(references.References, "rebuild", rebuilt)


MUTANTS: Final = {
    mutant.name: mutant
    for mutant in (
        SoakMutant(
            "verified-before-synced",
            _verified_before_synced,
            "power",
            "is corrupt",
            (KillPlan("after fsync published"),),
        ),
        SoakMutant(
            "marker-not-synced",
            _marker_not_synced,
            "power",
            "not published after it",
            (KillPlan("before unmount target"),),
        ),
        SoakMutant(
            "publication-not-synced",
            _publication_not_synced,
            "power",
            "not published after it",
            (KillPlan("before unmount target"),),
        ),
        SoakMutant(
            "checkpoint-ahead-of-bytes",
            _checkpoint_ahead_of_bytes,
            "power",
            "is corrupt",
            (KillPlan("after replace partial/H/N/state/X.json"),),
        ),
        SoakMutant(
            "checkpoints-ignored",
            _checkpoints_ignored,
            "crash",
            "bytes where",
            (KillPlan("after replace partial/H/N/state/X.json"),),
        ),
        SoakMutant(
            "reference-after-bind",
            _reference_after_bind,
            "crash",
            "without its record",
            (KillPlan("after bind target"),),
        ),
        SoakMutant(
            "reference-dropped-before-unmount",
            _reference_dropped_before_unmount,
            "crash",
            "without its record",
            (KillPlan("before unmount target"),),
        ),
        SoakMutant(
            "mounts-without-checking",
            _mounts_without_checking,
            "crash",
            "2 mounts at",
            (KillPlan("after bind target"),),
        ),
        SoakMutant(
            "records-trusted",
            _records_trusted,
            "crash",
            "of mounts",
            (KillPlan("before bind target"),),
        ),
        SoakMutant(
            "removes-what-was-just-bound",
            _removes_what_was_just_bound,
            "race",
            "is corrupt",
        ),
        SoakMutant(
            "trash-kept",
            _trash_kept,
            "crash",
            "left in the trash",
            (KillPlan("after rename trash/H", 2),),  # the first is the damaged tree, which may wait
        ),
    )
}
