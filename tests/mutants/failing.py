"""Mutants of failures and backoffs."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.decisions.node import backoff, reporting
from gpustack_delivery.download import responses
from gpustack_delivery.download.origin import Origin
from gpustack_delivery.errors import FailureReason, NotReadyError, ResolutionReason, SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.node import attempts, collector
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.node.attempts import Attempts
from gpustack_delivery.sources import huggingface, huggingface_entries
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.ledger.digests import DigestRecords
from tests.mutants.seams import Patch, breaks, replacing, wrapping


@breaks("NS-DL-26")
def never_backs_off(patch: Patch) -> None:
    """Deliberate bug: retry a failed download at every mount call, without a backoff."""
    patch.setattr(attempts, "is_backing_off", lambda *_: False)


@breaks("NS-DL-24")
def never_caps_the_backoff(patch: Patch) -> None:
    patch.setattr(backoff, "LONGEST_SECONDS", 1e6)


@breaks("NS-DL-24")
@wrapping(DigestRecords, "update")
def never_resets_the_backoff(original: Any, self: Any, digest: str, **changes: Any) -> Any:
    if not changes.get("failures", 1):
        del changes["failures"]
    return original(self, digest, **changes)


@breaks("NS-DL-25")
@wrapping(DigestRecords, "load")
def loses_the_failure_count_on_restart(original: Any, self: Any, now: float) -> None:
    original(self, now)
    self._records = {d: replace(record, failures=0) for d, record in self._records.items()}


@breaks("NS-DL-25")
@wrapping(DigestRecords, "load")
def loses_the_retry_time_on_restart(original: Any, self: Any, now: float) -> None:
    original(self, now)
    self._records = {d: replace(record, retry_at=None) for d, record in self._records.items()}


@breaks("NS-DL-27")
def keeps_the_first_secret(patch: Patch) -> None:
    """Deliberate bug: keep using an artifact's first credential after its Secret changes."""
    join = Attempt.join
    first: dict[str, Any] = {}

    def joined(self: Any, grant: Any, token: Any, now: float) -> None:
        join(self, grant, first.setdefault(grant.artifact_uid, token), now)

    patch.setattr(Attempt, "join", joined)


@breaks("NS-DL-28")
def backs_off_after_cancellation(patch: Patch) -> None:
    patch.setattr(backoff, "NO_BACKOFF_REASONS", frozenset({FailureReason.INVALID_REQUEST}))


@breaks("NS-DL-28")
def backs_off_after_an_invalid_spec(patch: Patch) -> None:
    patch.setattr(backoff, "NO_BACKOFF_REASONS", frozenset({FailureReason.CANCELED}))


@breaks("NS-DL-29")
def cancels_by_age(patch: Patch) -> None:
    """Deliberate bug: cancel a long download as abandoned although mount calls still arrive."""
    started = property(lambda attempt: attempt.started, lambda _attempt, _now: None)
    patch.setattr(Attempt, "requested_at", started, raising=False)


@breaks("NS-DL-29", "NS-FR-06")
@wrapping(Attempts, "_record_outcome")
def discards_cancelled_partials(original: Any, self: Any, attempt: Any, fault: Any) -> None:
    original(self, attempt, fault)
    if fault is not None and fault.reason is FailureReason.CANCELED:
        self.cache.partials.discard(attempt.digest)


@breaks("NS-FR-01")
@replacing(Attempts, "_refuse_invalid")
def reports_a_bad_configuration_as_an_outage(self: Any, digest: str, fault: str) -> None:
    self._record(digest, FailureReason.SOURCE_UNAVAILABLE, fault)
    raise NotReadyError(fault)


@breaks("NS-FR-02")
def downloads_from_a_masked_listing(patch: Patch) -> None:
    patch.setattr(huggingface_entries, "_MASKED", "")


@breaks("NS-FR-03")
def treats_429_as_access_denied(patch: Patch) -> None:
    refusal = huggingface.refusal_of

    def refused(answer: Any) -> SourceError:
        found = refusal(answer)
        if answer.status == 429:
            return SourceError(ResolutionReason.ACCESS_DENIED, str(found))
        return found

    patch.setattr(huggingface, "refusal_of", refused)
    patch.setattr(responses, "_DENIED", responses._DENIED | {429})


@breaks("NS-FR-04")
@wrapping(Ingest, "_discard")
def keeps_corrupt_files(original: Any, self: Any, file: Any, *, mismatch: bool) -> None:
    file.path.with_name("corrupt").hardlink_to(file.path)
    original(self, file, mismatch=mismatch)


@breaks("NS-FR-05")
def reserves_past_the_watermark(patch: Patch) -> None:
    patch.setattr(collector.Collector, "_high_percent", lambda *_: 100)


@breaks("NS-FR-07")
def omits_the_failure_reason(patch: Patch) -> None:

    def message(digest: str, _reason: Any, message: str, _retry_at: float) -> str:
        return f"materializing {reporting._short(digest)} failed: {message}"

    patch.setattr(attempts, "backoff_message", message)


@breaks("NS-FR-08")
@wrapping(Origin, "open")
def logs_signed_urls(original: Any, self: Any, wanted: Any) -> Any:
    found = original(self, wanted)
    attempts._log.info("fetching %s", found.stream.url)
    return found


@breaks("NS-FR-08")
@wrapping(Http, "_get")
def logs_the_url_of_a_lost_request(original: Any, self: Any, chain: Any, *rest: Any) -> Any:
    try:
        return original(self, chain, *rest)
    except Exception:
        attempts._log.warning("no answer from %s", chain.url)
        raise
