"""Carries out the commands' requests, in the plugin or in a command that holds the lock."""

from collections.abc import Callable, Container, Set
from dataclasses import dataclass, replace
from pathlib import Path

from gpustack_delivery.decisions.node.capacity import KUBELET_DIR, fits
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.decisions.node.room import Room
from gpustack_delivery.errors import HostError, NotReadyError, as_host_error
from gpustack_delivery.host.paths import exists
from gpustack_delivery.ports import Mounts
from gpustack_delivery.store.checks.comparing import compare_folder
from gpustack_delivery.store.files import log_host_error, shared_lock, subfolders
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import SCRUB_RECORD, CopyId, read_listing, read_marker
from gpustack_delivery.store.node_cache import NodeCache
from gpustack_delivery.store.owner import requests
from gpustack_delivery.store.owner.requests import Reply, Request
from gpustack_delivery.store.partials import partial_bytes
from gpustack_delivery.store.planning import (
    PARTIAL,
    Verdict,
    limit_without_spec,
    plan_removal,
    referenced_digests,
)


@dataclass(frozen=True, slots=True)
class Handler:
    """Changes a locked cache as `import`, `verify` and `gc` request, one request at a time.

    Args:
        pins: returns the node's pinned digests, or None while they are unknown.
        changed: is called when the node's status may be out of date. It must not block.
        reserve: reserves room for an import under the node's watermarks, or raises `HostError`.
            It returns False if no plugin knows them.
        kubelet: kubelet's directory, whose filesystem an import must not fill even then.
    """

    cache: NodeCache
    mounts: Mounts
    pins: Callable[[], Container[str] | None]
    changed: Callable[[], None] = lambda: None
    reserve: Callable[[str, Room], bool] = lambda _digest, _room: False
    kubelet: Path = KUBELET_DIR

    def handle(self, request: Request) -> Reply:
        """Carry out a request.

        Raises:
            HostError: a filesystem call failed, or this process does not hold the lock.
            NotReadyError: the plugin is starting or stopping.
        """
        self.cache.root.ensure_owned()
        before = self._content()
        try:
            with as_host_error("the cache cannot be changed"):
                return self._dispatch(request)
        finally:
            if self._content() != before:
                self.changed()

    def _content(self) -> object:
        """Return a snapshot of the cache's trees and folders, to detect additions and removals."""
        root = self.cache.root
        folders = (root.published, root.partial, root.trash)
        return self.cache.trees.markers(), [subfolders(folder) for folder in folders]

    def _dispatch(self, request: Request) -> Reply:
        cache = self.cache
        match request:
            case requests.Ping():
                pass
            case requests.StopDownload(digest):
                cache.stop_download(digest)
            case requests.Publish(digest, replaces):
                self._publish(digest, replaces)
                return Reply(mountable=self._confirm(digest))
            case requests.Confirm(digest):
                return Reply(mountable=self._confirm(digest))
            case requests.MakeRoom(digest, room):
                if not self.reserve(digest, room):
                    self._make_room(room)
            case requests.RestorePermissions(digest):
                self._restore_permissions(digest)
            case requests.ReportDamage(digest, copy, damage, wrong_files, discard):
                cache.trees.report_damage(digest, copy, damage, wrong_files, discard=discard)
            case requests.ReportUnreadable(digest):
                (cache.root.folder_of(digest) / SCRUB_RECORD).unlink(missing_ok=True)
            case requests.RemoveTree(digest):
                return Reply(verdicts=(self._remove_tree(digest),))
            case requests.RemovePartial(digest):
                return Reply(verdicts=(self._remove_partial(digest),))
        return Reply()

    def _make_room(self, room: Room) -> None:
        """Without the node's watermarks, keep an import below kubelet's default thresholds."""
        path, disk = self.cache.root.path, self.cache.workers.disk
        limit = limit_without_spec(disk, self.kubelet, path)

        def has_room() -> bool:
            return fits(disk.usage(path), room.missing_bytes, limit)

        if not has_room():
            self._empty_trash(for_space=True)
        if not has_room():
            size = format_size(room.missing_bytes)
            raise HostError(f"{size} more do not fit under {limit} percent of the filesystem")

    def _publish(self, digest: str, replaces: CopyId | None) -> None:
        cache = self.cache
        folder = self.cache.root.import_of(digest)
        # If the command is killed now, this lock keeps the next import out of its folder.
        with shared_lock(cache.root.imported):
            marker = read_marker(folder, digest)
            if marker:  # else this is a repeated request
                if replaces:
                    cache.trees.report_damage(digest, replaces, "it cannot be read", discard=True)
                cache.publish_import(folder, marker)
        with log_host_error("the trash was not emptied"):
            self._empty_trash()

    def _confirm(self, digest: str) -> bool:
        trees = self.cache.trees
        with trees.hold(digest) as tree:  # the check that a mount makes
            if trees.checker.stopping:
                raise NotReadyError("the plugin is stopping")
            mountable = tree is not None
            if mountable:
                self.cache.record_import(digest)
        return mountable

    def _restore_permissions(self, digest: str) -> None:
        folder = self.cache.root.folder_of(digest)
        manifest = read_listing(folder, digest)
        if manifest:
            compare_folder(folder / "tree", manifest)

    def _remove_tree(self, digest: str) -> Verdict:
        pins = self.pins()
        if pins is None:
            raise NotReadyError(
                "the plugin has not read its NodeModelStore, so the pins are unknown"
            )
        cache = self.cache
        table = self.mounts.table()
        removed = plan_removal(cache.root, table, digest)

        def kept(reason: str) -> Verdict:
            return replace(removed, reason=reason, removed=False, freed_bytes=0)

        if digest in pins:
            return kept(
                "it is pinned; delete or change the ModelPrefetch that covers this node first"
            )
        mounted = {*map(cache.references.mounted_digest, table), *cache.references.digests()}
        if digest in mounted or digest in self._possibly_mounted():
            return kept("a Pod mounts it; `gpustack-delivery models -A --by node` names it")
        gone = cache.trees.remove(digest, in_use=cache.references.is_referenced)
        if not gone and exists(cache.root.folder_of(digest)):
            return kept("a Pod is about to mount it")
        self._empty_trash(unwanted=digest)
        if any(path.name.startswith(hex_of(digest)) for path in subfolders(cache.root.trash)):
            raise HostError(
                f"files of {digest} are still in {cache.root.trash}, because they are in use or "
                "cannot be deleted: see the plugin's log"
            )
        return removed

    def _remove_partial(self, digest: str) -> Verdict:
        size_bytes = partial_bytes(self.cache.root, digest)
        if not self.cache.partials.remove_idle(digest):
            reason = "it is running, and stops five minutes after its last Pod is deleted"
            if self.cache.partials.is_imported(digest):
                reason = "an import is writing it"
            return Verdict(digest, PARTIAL, reason, size_bytes)
        reason = "it is not running"
        return Verdict(digest, PARTIAL, reason, size_bytes, removed=True, freed_bytes=size_bytes)

    def _empty_trash(self, *, for_space: bool = False, unwanted: str | None = None) -> None:
        self.cache.trees.empty_trash(
            self.mounts, for_space=for_space, unwanted=unwanted, spared=self._possibly_mounted()
        )

    def _possibly_mounted(self) -> Set[str]:
        """Return the digests that Pods may have mounted without this process knowing.

        A plugin knows every mount. A command may not see them, so it trusts the plugin's records.
        """
        if self.cache.references.rebuilt:
            return frozenset()
        return referenced_digests(self.cache.root, self.mounts.table())
