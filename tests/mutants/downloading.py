"""Mutants of downloads and publications."""

from pathlib import Path
from typing import Any
from urllib.parse import quote

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.decisions.node import reporting
from gpustack_delivery.download.limits import Bandwidth
from gpustack_delivery.download.plan import FilePlan
from gpustack_delivery.download.range_reader import RangeReader
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.download.transfer import Transfer
from gpustack_delivery.errors import AttemptError, FailureReason, NotReadyError
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.net import redirects
from gpustack_delivery.net.proxies import ProxyRule
from gpustack_delivery.node import attempt_steps, attempts
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.node.collector import CollectionResult, Collector
from gpustack_delivery.node.csi.mounting import Mounter
from gpustack_delivery.sources import huggingface
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.store import markers, trees
from gpustack_delivery.store.checks import judging, tree_check
from gpustack_delivery.store.ingest import Ingest
from tests.mutants.seams import (
    Overridden,
    Patch,
    breaks,
    change_ports,
    do_nothing,
    replacing,
    wrapping,
)


@breaks("NS-DL-16")
@wrapping(Ingest, "_verify")
def skips_the_hash(original: Any, self: Any, file: Any) -> None:
    file.hexdigest = lambda: file.entry.hex
    original(self, file)


@breaks("NS-DL-16")
@wrapping(Ingest, "_resume_try")
def pads_a_shortened_file(original: Any, self: Any, entry: Any, path: Path, _: int) -> Any:
    """Deliberate bug: truncate a kept file to its checkpoint, even if that makes it longer."""
    return original(self, entry, path, entry.size_bytes)


@breaks("NS-DL-23")
def token_follows_redirects(patch: Patch) -> None:
    patch.setattr(redirects, "same_origin", lambda before, after: True)


@breaks("NS-DL-03")
def lists_the_branch(patch: Patch) -> None:
    """Deliberate bug: list the files of the branch `main` instead of the resolved commit."""
    list_tree = HuggingFace.list_tree
    patch.setattr(
        HuggingFace,
        "list_tree",
        lambda hub, repository, commit, *rest: list_tree(hub, repository, "main", *rest),
    )


@breaks("NS-DL-19")
def never_syncs(patch: Patch) -> None:
    change_ports(
        patch, disk=lambda disk: Overridden(disk, sync_file=do_nothing, sync_directory=do_nothing)
    )


@breaks("NS-DL-20")
def ignores_markers(patch: Patch) -> None:
    read_marker = markers.read_marker

    def read(directory: Path, digest: str) -> markers.Marker | None:
        if not (directory / "tree").is_dir():
            return None
        return read_marker(directory, digest) or markers.Marker(digest, 0, 0, 0.0)

    patch.setattr(trees, "read_marker", read)
    patch.setattr(tree_check.TreeCheck, "files", lambda _: judging.INTACT)
    patch.setattr(tree_check.TreeCheck, "records", lambda _: judging.INTACT)


@breaks("NS-DL-01")
@replacing(reporting, "format_size")
def counts_in_thousands(size_bytes: int) -> str:
    """Deliberate bug: divide sizes in progress messages by 1000, but label them KiB or MiB."""
    power = min((len(str(size_bytes)) - 1) // 3, len(reporting._UNITS))
    if not power:
        return f"{size_bytes} B"
    tenths = size_bytes * 10 // 1000**power
    return f"{tenths // 10}.{tenths % 10} {reporting._UNITS[power - 1]}"


@breaks("NS-DL-02")
def needs_one_call_more(patch: Patch) -> None:
    """Deliberate bug: fail the first mount call after a download has finished."""
    authorize_and_mount = Mounter._authorize_and_mount
    seen: set[str] = set()

    def mounted(self: Any, request: Any, *rest: Any) -> None:
        digest = request.manifest_digest
        if self.cache.trees.has(digest) and digest not in seen:
            seen.add(digest)
            # A `PendingError` would be asked again within the call, while the attempt is ending.
            raise NotReadyError(reporting.progress_message(digest, 1, 1))
        authorize_and_mount(self, request, *rest)

    patch.setattr(Mounter, "_authorize_and_mount", mounted)


@breaks("NS-DL-04")
def checks_the_listing_after_the_download(patch: Patch) -> None:

    def listed(self: Any, hub: Any, _insists: Any) -> Manifest:
        repository = self.permit.source.repository
        commit = self.permit.resolved.revision
        found = hub.list_tree(
            repository, commit, self.attempt.credential(self.permit), FileSelection()
        )
        return Manifest.of(self.permit.patterns.filter(found))

    fill = attempt_steps.AttemptSteps._fill

    def filled(self: Any, ingest: Any, *rest: Any) -> None:
        fill(self, ingest, *rest)
        if ingest.manifest.digest != self.attempt.digest:
            raise AttemptError(FailureReason.INTEGRITY_MISMATCH, "the listing makes another digest")

    patch.setattr(attempt_steps.AttemptSteps, "_list", listed)
    patch.setattr(attempt_steps.AttemptSteps, "_fill", filled)


@breaks("NS-DL-06")
@replacing(Ingest, "unwritten_bytes")
def reserves_the_full_size_on_resume(self: Any) -> Any:
    return self.manifest.size_bytes


@breaks("NS-DL-07")
def refuses_before_it_collects(patch: Patch) -> None:
    """Deliberate bug: never evict unused trees to make room for a download."""
    collect = Collector._collect
    patch.setattr(
        Collector,
        "_collect",
        lambda self, need, *more: CollectionResult() if need else collect(self, need, *more),
    )


@breaks("NS-DL-06", "NS-DL-08")
def ignores_other_reservations(patch: Patch) -> None:
    patch.setattr(Collector, "_reserved", lambda _: 0)


@breaks("NS-DL-09")
@wrapping(Ingest, "unwritten_bytes")
def releases_the_reservation_halfway(original: Any, self: Any) -> Any:
    left = original(self)
    if left * 2 < self.manifest.size_bytes:
        return 0
    return left


@breaks("NS-DL-09")
@wrapping(attempts.Attempts, "_outcome")
def leaks_cancelled_reservations(original: Any, self: Any, attempt: Any) -> Any:
    fault = original(self, attempt)
    claims = self.collector._reservations
    if fault is not None and fault.reason is FailureReason.CANCELED and attempt.digest in claims:
        claims[f"{attempt.digest} cancelled"] = claims[attempt.digest]
    return fault


@breaks("NS-DL-10")
def leaves_percent_signs_unescaped(patch: Patch) -> None:
    plain = quote
    patch.setattr(huggingface, "quote", lambda text, **more: plain(text, **{**more, "safe": "%"}))


@breaks("NS-DL-11")
def ignores_no_proxy(patch: Patch) -> None:
    configured = ProxyRule.configured
    patch.setattr(ProxyRule, "configured", lambda proxy, _: configured(proxy, ""))


@breaks("NS-DL-12", "NS-DL-13")
@wrapping(Scheduler, "fill")
def limits_each_download_by_itself(original: Any, self: Any, *given: Any) -> Any:
    """Deliberate bug: give every attempt the node's whole concurrency and bandwidth."""
    rate = self.bandwidth.bytes_per_second
    alone = Scheduler(self._clock, concurrency=self.budget.streams, bytes_per_second=rate)
    return original(alone, *given)


@breaks("NS-DL-13")
def ignores_bandwidth_changes(patch: Patch) -> None:
    patch.setattr(Bandwidth, "change", do_nothing)


@breaks("NS-DL-13")
@wrapping(RangeReader, "run")
def exempts_peers_from_the_bandwidth(original: Any, self: Any) -> None:
    """Deliberate bug: read from a peer at full speed, whatever bytesPerSecond says."""
    if self.request.stats.source.kind is ByteSource.PEER:
        self.bandwidth = Overridden(self.bandwidth, bytes_per_second=0)
    original(self)


@breaks("NS-DL-14")
@wrapping(Transfer, "answered")
def requests_ranges_sequentially(original: Any, self: Any, request: Any, *, whole: bool) -> Any:
    request.plan.__class__ = _NeverRanged
    return original(self, request, whole=whole)


class _NeverRanged(FilePlan):
    ranged = property(lambda _: False, do_nothing)


@breaks("NS-DL-15")
@wrapping(Transfer, "release")
def starts_a_stalled_range_over(original: Any, self: Any, request: Any, failure: Any) -> None:
    if request.stalled and not request.wanted.start:
        self.ingest.restart(request.wanted.entry)
        request.position = 0
    original(self, request, failure)


@breaks("NS-DL-17")
@wrapping(Ingest, "_verify")
def hashes_from_the_disk(original: Any, self: Any, file: Any) -> None:
    """Deliberate bug: hash a finished file by reading it back, instead of as it arrives."""
    file._hasher = Hashing().start(file.entry.algorithm, file.entry.size_bytes)
    file._hasher.update(file.path.read_bytes())
    original(self, file)


@breaks("NS-DL-18")
def ignores_checkpoints(patch: Patch) -> None:
    patch.setattr(Hashing, "resume", do_nothing)


@breaks("NS-DL-21")
def downloads_once_per_artifact(patch: Patch) -> None:
    run_attempt = attempt_steps.run_attempt

    def delivered(attempt: Any, *rest: Any) -> None:
        for _ in attempt.sources():
            attempt.restart()  # the previous publication has canceled it
            run_attempt(attempt, *rest)

    patch.setattr(attempts, "run_attempt", delivered)


@breaks("NS-DL-22")
@wrapping(Attempt, "credential")
def uses_another_artifacts_credential(original: Any, self: Any, grant: Any) -> Any:
    return original(self, grant) or next(filter(None, self._tokens.values()), None)


@breaks("NS-DL-22")
@wrapping(attempt_steps.AttemptSteps, "run")
def writes_credentials_to_disk(original: Any, self: Any) -> None:
    token = self.attempt.credential(self.permit)
    if token:
        (self.workspace.path / "credential").write_text(token.reveal(), "utf-8")
    original(self)


@breaks("NS-DL-30")
@wrapping(trees.Trees, "hold")
def delays_the_first_mount(original: Any, self: Any, digest: str, waiting: Any) -> Any:
    """Deliberate bug: do not mount a tree until five minutes after its download."""
    marker = self._markers.get(digest)
    fresh = marker is not None and self._clock.now() - marker.published_at < 300
    return original(self, "" if fresh else digest, waiting)


@breaks("NS-DL-16")
def trusts_an_empty_file(patch: Patch) -> None:
    patch.setattr(Ingest, "_verify_empty", lambda self, entry: self._advance(entry, 0))
