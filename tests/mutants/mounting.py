"""Mutants of mounts and references."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from conformance import embedded
from emulator.chart import render
from gpustack_delivery.decisions import authorization
from gpustack_delivery.errors import HostError, RefusedError
from gpustack_delivery.node import gate
from gpustack_delivery.node.csi import mounting
from gpustack_delivery.node.csi.mounting import Mounter
from gpustack_delivery.store import trees
from gpustack_delivery.store.ledger.references import References, _read
from gpustack_delivery.store.partials import Partials
from tests.mutants.seams import (
    Overridden,
    Patch,
    breaks,
    change_ports,
    do_nothing,
    replacing,
    wrapping,
)


@breaks("NS-MNT-05")
def mounts_writable(patch: Patch) -> None:

    def changed(mounts: Any) -> Any:
        def bind(source: Path, target: Path) -> None:
            mounts.bind(source, target, read_only=False)

        return Overridden(mounts, bind_read_only=bind)

    change_ports(patch, mounts=changed)


@breaks("NS-REF-07")
def stacks_mounts(patch: Patch) -> None:
    """Deliberate bug: bind-mount at every call, even if the target is already mounted."""
    mount = mounting.Mounter._mount

    def mounted(self: Any, *args: Any) -> None:
        self._clear = do_nothing
        try:
            mount(self, *args)
        finally:
            del self._clear

    patch.setattr(mounting.Mounter, "_mount", mounted)
    patch.setattr(mounting.Mounter, "_is_mounted", lambda *_: False)


@breaks("NS-MNT-03")
def serves_its_own_pods_alone(patch: Patch) -> None:
    """Deliberate bug: refuse mounts for Pods that the worker has not created."""
    original = authorization.authorize

    def patched(request: Any, *rest: Any) -> Any:
        if not request.pod_name.startswith("gpustack-"):
            raise RefusedError("the Pod must be one of the operator's")
        return original(request, *rest)

    patch.setattr(gate, "authorize", patched)


@breaks("NS-MNT-04")
@replacing(embedded, "render")
def lets_kubelet_change_the_owner(*given: Any, **more: Any) -> Any:
    """Deliberate bug: register a driver whose volumes follow a Pod's fsGroup."""
    objects = render(*given, **more)
    for found in objects:
        if found["kind"] == "CSIDriver":
            found["spec"]["fsGroupPolicy"] = "File"
    return objects


@breaks("NS-REF-01")
@wrapping(References, "drop")
def drops_all_references_at_the_first_unmount(original: Any, self: Any, target: str) -> Any:
    gone = original(self, target)
    others = [r.target for r in self._by_target.values() if gone and r.digest == gone.digest]
    for other in others:
        original(self, other)
    return gone


@breaks("NS-REF-02")
def records_the_reference_after_the_bind(patch: Patch) -> None:

    hold = trees.Trees.hold

    @contextmanager
    def look(self: Any, digest: str, waiting: Any) -> Iterator[Path | None]:
        with hold(self, digest, waiting) as tree:
            pass
        yield tree

    made: Any = Mounter.__init__

    def late(self: Any, *, cache: Any, mounts: Any, **rest: Any) -> None:
        references = cache.references
        waiting: list[Any] = []

        def bind(tree: Path, target: Path) -> None:
            mounts.bind_read_only(tree, target)
            references.record(waiting.pop())

        recording = Overridden(cache, references=Overridden(references, record=waiting.append))
        made(self, cache=recording, mounts=Overridden(mounts, bind_read_only=bind), **rest)

    patch.setattr(trees.Trees, "hold", look)
    patch.setattr(Mounter, "__init__", late)


@breaks("NS-REF-03")
@wrapping(References, "record")
def mounts_without_a_record(original: Any, self: Any, reference: Any) -> None:
    """Deliberate bug: mount a volume although the mount could not be recorded on disk."""
    with suppress(HostError):
        original(self, reference)


@breaks("NS-REF-04")
@wrapping(Mounter, "unpublish")
def unmounts_only_what_it_mounted(
    original: Any, self: Any, volume_id: str, target: str, *rest: Any
) -> None:
    """Deliberate bug: fail an unmount call for a path at which no mount is recorded."""
    if target not in self.cache.references._by_target:
        raise HostError("the volume is not mounted")
    original(self, volume_id, target, *rest)


@breaks("NS-REF-05")
@replacing(References, "rebuild")
def rebuilds_references_without_the_mount_table(self: Any, _table: Any) -> frozenset[str]:
    found = (_read(path) for path in self._root.references.glob("*.json"))
    self._by_target = {each.target: each for each in found if each}
    self.rebuilt = True
    return frozenset()


@breaks("NS-REF-06")
def keeps_orphaned_partials(patch: Patch) -> None:
    patch.setattr(Partials, "discard_orphans", do_nothing)


@breaks("NS-DL-18")
def clears_every_partial_at_the_start(patch: Patch) -> None:
    """Deliberate bug: delete all partial downloads at startup, even resumable ones."""
    discard = Partials.discard_orphans
    patch.setattr(Partials, "discard_orphans", lambda self, _: discard(self, frozenset()))
