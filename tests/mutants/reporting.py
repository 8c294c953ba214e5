"""Mutants of node status reporting."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.decisions.node import reporting
from gpustack_delivery.errors import AttemptError, NotReadyError
from gpustack_delivery.node import configuration, reporter
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.node.csi.mounting import Mounter
from gpustack_delivery.store.ledger.references import References
from gpustack_delivery.store.markers import Marker
from gpustack_delivery.store.partials import Partials
from tests.mutants.seams import Patch, breaks, wrapping


@breaks("NS-RES-04")
def delays_observed_generation(patch: Patch) -> None:
    should_write = reporting.should_write

    def worth(stored: Any, new: Any, **facts: Any) -> bool:
        unchanged = replace(new, observed_generation=stored.observed_generation)
        return should_write(stored, unchanged, **facts)

    patch.setattr(reporter, "should_write", worth)


@breaks("NS-RES-07")
@wrapping(References, "drop")
def reports_unreferenced_at_the_first_unmount(original: Any, self: Any, target: str) -> Any:
    gone = original(self, target)
    for reference in list(self._by_target.values()):
        if gone is not None and reference.digest == gone.digest:
            original(self, reference.target)
    return gone


@breaks("NS-RES-08")
@wrapping(reporting, "_cut")
def rounds_the_last_use_to_the_nearest_hour(original: Any, entry: Any) -> Any:
    used = entry.last_used_time
    changed = entry if used is None else replace(entry, last_used_time=used + 1800)
    return original(changed)


@breaks("NS-RES-13")
def names_the_file_in_a_failure_message(patch: Patch) -> None:
    patch.setattr(AttemptError, "__str__", lambda fault: f"{fault.args[0]} {fault.detail}")


@breaks("NS-RES-15")
@wrapping(reporter.Reporter, "_report")
def keeps_the_previous_plugins_status(original: Any, self: Any, body: Any, collection: Any) -> None:
    if self._written or not (body.get("status") or {}).get("models"):
        original(self, body, collection)


@breaks("NS-RES-06")
def reports_unrounded_usage(patch: Patch) -> None:
    patch.setattr(
        reporter, "used_percent", lambda usage: 100 * usage.used_bytes // usage.total_bytes
    )


@breaks("NS-RES-05")
def omits_partials_from_stored_bytes(patch: Patch) -> None:
    patch.setattr(Partials, "sizes", lambda _: {})


@breaks("NS-RES-09")
def resets_progress_on_resume(patch: Patch) -> None:
    listed = Attempt.listed
    patch.setattr(Attempt, "listed", lambda self, size, _held: listed(self, size, 0))


@breaks("NS-RES-10")
@wrapping(reporting, "_cut")
def truncates_the_retry_time_to_the_hour(original: Any, entry: Any) -> Any:
    retry = entry.retry_time
    changed = entry if retry is None else replace(entry, retry_time=retry // 3600 * 3600)
    return original(changed)


@breaks("NS-RES-11")
@wrapping(Marker, "from_wire")
def reports_an_unknown_source_as_hub(original: Any, wire: Any) -> Any:
    return original({"source": ByteSource.HUB.value, **wire})


@breaks("NS-RES-14")
@wrapping(Attempt, "tries")
def puts_the_error_detail_in_the_status(original: Any, self: Any) -> Any:
    return [
        replace(one, error=AttemptError(one.error.reason, f"{one.error} {one.error.detail}"))
        if one.error
        else one
        for one in original(self)
    ]


@breaks("NS-RES-16")
def writes_any_progress_every_30_seconds(patch: Patch) -> None:
    patch.setattr(reporting, "PROGRESS_PERCENT", 0)


@breaks("NS-RES-17")
def writes_every_step_at_once(patch: Patch) -> None:
    """Deliberate bug: write the status at every 5 % of progress, without waiting 30 seconds."""
    patch.setattr(reporting, "PROGRESS_SECONDS", 0.0)


@breaks("NS-RES-18")
@wrapping(reporting, "_without_progress")
def delays_usage_changes(original: Any, status: Any) -> Any:
    found = original(status)
    return replace(found, capacity=replace(found.capacity, used_percent=0))


@breaks("NS-RES-18")
@wrapping(reporter.Reporter, "_write")
def writes_stale_progress(original: Any, self: Any, body: Any) -> None:
    """Deliberate bug: repeat the old progress in a status written within 30 s of the last."""
    if self._written and self.clock.monotonic() - self._written_at < reporting.PROGRESS_SECONDS:
        last = {each["digest"]: each for each in self._written["status"].get("models") or ()}
        for entry in body["status"].get("models") or ():
            if "downloadedBytes" in entry:
                entry["downloadedBytes"] = last.get(entry["digest"], {}).get("downloadedBytes", 0)
    original(self, body)


@breaks("NS-RES-19")
def resets_transition_times(patch: Patch) -> None:
    content = reporting.content
    patch.setattr(reporter, "content", lambda facts, _stored, *, now: content(facts, (), now=now))


@breaks("NS-RES-20")
def lists_the_recent_before_the_mounted(patch: Patch) -> None:
    """Deliberate bug: give mounted models no priority when `status.models` is truncated."""
    rank = reporting._rank
    patch.setattr(reporting, "_rank", lambda entry: rank(replace(entry, referenced=False)))
    patch.setattr(reporting, "_is_kept", lambda entry, pinned: entry.digest in pinned)


@breaks("NS-RES-21")
def hides_the_capped_watermark(patch: Patch) -> None:
    ready = reporting._ready
    patch.setattr(reporting, "_ready", lambda facts, more: ready(replace(facts, cap_note=""), more))


@breaks("NS-RES-22")
def ignores_a_missing_ca_bundle(patch: Patch) -> None:
    patch.setattr(configuration, "_bundle", lambda name, bundle_of: bundle_of(name) or "")


@breaks("NS-RES-23")
@wrapping(Mounter, "_authorize_and_mount")
def mounts_nothing_while_invalid(original: Any, self: Any, request: Any, *rest: Any) -> None:
    """Deliberate bug: refuse even cached models while the node's configuration is invalid."""
    fault = self.attempts.configuration.problem
    if fault:
        raise NotReadyError(fault)
    original(self, request, *rest)
