"""Mutants of the plugin that show only with several Pods or downloads, over time, or on updates."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.node_store import ModelState
from gpustack_delivery.decisions.node import reporting
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.node.collector import Collector, FixedNeed
from gpustack_delivery.node.configuration import Configuration
from gpustack_delivery.node.csi.mounting import Mounter
from gpustack_delivery.store.ledger.references import References
from tests.mutants.seams import Patch, breaks, do_nothing, replacing, wrapping


@breaks("NS-RES-22", "NS-FR-01", "NS-DL-11")
@wrapping(Configuration, "apply")
def reads_the_ca_only_with_the_spec(original: Any, self: Any, spec: Any, bundle_of: Any) -> None:
    if self.spec != spec:
        original(self, spec, bundle_of)


@breaks("NS-DL-06")
@wrapping(Collector, "reserve")
def reserves_written_bytes_twice(original: Any, self: Any, digest: str, download: Any) -> None:
    original(self, digest, FixedNeed(download.unwritten_bytes()))


@breaks("NS-DL-08")
@replacing(Collector, "_reserved")
def counts_only_one_other_download(self: Any) -> int:
    return max((need.unwritten_bytes() for need in self._reservations.copy().values()), default=0)


@breaks("NS-GC-03", "NS-GC-06")
def releases_a_tree_at_the_first_unmount(patch: Patch) -> None:
    """Deliberate bug: treat a tree as unused after one unmount, although other Pods mount it."""
    drop = References.drop
    uses = Collector._uses

    def drop_all(self: Any, target: str) -> Any:
        gone = drop(self, target)
        others = self.of(gone.digest) if gone else ()
        for other in others:
            drop(self, other.target)
        return gone

    patch.setattr(References, "drop", drop_all)
    patch.setattr(Collector, "_uses", lambda self, _: uses(self, set()))


@breaks("NS-GC-03", "NS-GC-02", "NS-RES-08")
def counts_the_grace_from_the_mount(patch: Patch) -> None:
    patch.setattr(Mounter, "_record_unmount", do_nothing)


@breaks("NS-GC-07")
@replacing(Collector, "_is_pinned")
def honours_only_the_first_pin(self: Any, digest: str) -> bool:
    return digest in sorted(self.pins() or ())[:1]


@breaks("NS-DL-29")
def keeps_every_attempt_alive_at_any_mount(patch: Patch) -> None:
    join = Attempt.join
    calls = [0.0]

    def joined(self: Any, grant: Any, token: Any, now: float) -> None:
        calls.append(now)
        join(self, grant, token, now)

    patch.setattr(Attempt, "join", joined)
    last_call = property(lambda _: calls[-1], lambda _attempt, _now: None)
    patch.setattr(Attempt, "requested_at", last_call, raising=False)


@breaks("NS-RES-16")
@wrapping(reporting, "_has_progressed")
def waits_for_every_download_to_move(original: Any, stored: Any, models: Any) -> bool:
    return all(original(stored, [entry]) for entry in models)


@breaks("NS-RES-16")
@wrapping(reporting, "_without_progress")
def writes_stored_bytes_at_once(original: Any, status: Any) -> Any:
    return replace(original(status), capacity=status.capacity)


@breaks("NS-RES-18")
@wrapping(reporting, "_without_progress")
def holds_used_percent_back_during_a_download(original: Any, status: Any) -> Any:
    found = original(status)
    if any(entry.state is ModelState.DOWNLOADING for entry in status.models.possibly_stale):
        return replace(found, capacity=replace(found.capacity, used_percent=0))
    return found


@breaks("NS-AUT-04", "MP-PIN-02", "AR-REV-04")
@wrapping(Informer, "_list")
def keeps_deleted_objects_after_a_relist(original: Any, self: Any) -> None:
    before = self.items()
    listeners = self._listeners
    if before:
        self._listeners = []
    original(self)
    self._records = before | self._records
    self._listeners = listeners
