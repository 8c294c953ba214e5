"""The steps of an attempt: list the files, reuse local ones, reserve space, download, publish.

The artifacts that asked for the digest are tried in the order in which they joined. If the source
of one fails, the next one is tried. Every failure is raised as an `AttemptError`.

The manifest normally comes from the source, and from a peer when the source is unavailable. An
artifact that resolved only to its `expectedDigest` has no commit to list, so it gets both the
manifest and the files from peers.
"""

import functools
import logging
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import KW_ONLY, dataclass
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.api_types.sources import RemoteSource, UploadedSource
from gpustack_delivery.decisions.authorization import MountPermit
from gpustack_delivery.download.retries import LONG_PAUSE_SECONDS, pause_message
from gpustack_delivery.download.reuse import reuse_files
from gpustack_delivery.download.sampling import Sampler
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.download.source import Source
from gpustack_delivery.errors import (
    AttemptError,
    ConfigurationError,
    FailureReason,
    HostError,
    ResolutionReason,
    SourceError,
)
from gpustack_delivery.net.open_requests import tracked_by
from gpustack_delivery.net.repeats import Patience, Setback, applying
from gpustack_delivery.node.attempt_errors import (
    listing_error,
    with_overwrite_hint,
    with_secret_hint,
)
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.node.collector import Collector
from gpustack_delivery.node.configuration import Configuration
from gpustack_delivery.node.source_connections import SourceConnection
from gpustack_delivery.peers.steering import Steering
from gpustack_delivery.peers.sync import PeerSync
from gpustack_delivery.ports import Clock, SourceClient
from gpustack_delivery.sources.timeouts import SourceTimeouts
from gpustack_delivery.store.files import disk_error
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.node_cache import NodeCache
from gpustack_delivery.store.partials import Workspace, partial_bytes

_NewSteps = Callable[[MountPermit, Attempt, Workspace], "AttemptSteps"]
_FIRST_REPEATS: Final = 2
"""One busy answer must not cost a Pod a minute of backoff, nor keep it long from the peers."""
_IMPORT_POLL_SECONDS: Final = 5.0
_IMPORTING: Final = "an import is writing this model; if it hangs, end that command"
_ENDS_ATTEMPT: Final = frozenset({FailureReason.CANCELED, FailureReason.INSUFFICIENT_CAPACITY})
_log = logging.getLogger(__name__)


def run_attempt(attempt: Attempt, cache: NodeCache, clock: Clock, new_steps: _NewSteps) -> None:
    """Download and publish a tree, trying the source of each artifact that wants it in turn.

    While an import writes the digest, the attempt only waits. It keeps its artifacts and their
    credentials, so it goes on without a mount call if the import fails.

    Raises:
        AttemptError: no source delivered; the last one's reason.
    """
    digest = attempt.digest
    records = cache.digest_records
    try:
        while True:
            with cache.partials.begin(digest, records.get(digest).last_attempt) as workspace:
                if workspace:
                    records.update(digest, last_attempt=workspace.number, yields_at=None)
                    return _try_sources(attempt, workspace, new_steps)
            _await_import(attempt, cache, clock)
    except (OSError, HostError) as error:
        raise disk_error(error) from error


def _await_import(attempt: Attempt, cache: NodeCache, clock: Clock) -> None:
    """Pause for a moment, and show the import's bytes as the attempt's progress."""
    attempt.listed(attempt.progress().size_bytes, partial_bytes(cache.root, attempt.digest))
    if attempt.delay(clock.monotonic()) != _IMPORTING:
        _log.warning("%s: digest=%s", _IMPORTING, attempt.digest)
    attempt.delayed(_IMPORTING, clock.monotonic() + 2 * _IMPORT_POLL_SECONDS)
    attempt.awaits_import = True
    try:
        attempt.cancellation.sleep(clock, _IMPORT_POLL_SECONDS)
    finally:
        attempt.awaits_import = False


def _try_sources(attempt: Attempt, workspace: Workspace, new_steps: _NewSteps) -> None:
    refusal = AttemptError(FailureReason.SOURCE_UNAVAILABLE, "no artifact asks for it")
    for permit in attempt.try_sources():
        try:
            return new_steps(permit, attempt, workspace).run()
        except AttemptError as error:
            if error.reason in _ENDS_ATTEMPT:
                raise
            refusal = error
            if not attempt.has_credential(permit):
                refusal = with_secret_hint(refusal)
            if isinstance(permit.source, RemoteSource):
                refusal = with_overwrite_hint(refusal, permit.source.kind)
            attempt.source_failed(refusal)
    raise refusal


@dataclass(frozen=True, slots=True)
class AttemptSteps:
    """The steps of an attempt, with one artifact's repository and credential.

    Args:
        peers: None when peer sync is off.
        changed: called once the size is known.
    """

    permit: MountPermit
    attempt: Attempt
    workspace: Workspace
    _: KW_ONLY
    cache: NodeCache
    collector: Collector
    configuration: Configuration
    clock: Clock
    scheduler: Scheduler
    peers: PeerSync | None
    changed: Callable[[], None]

    def run(self) -> None:
        """Download the attempt's tree from the artifact's source and peers, and publish it."""
        attempt = self.attempt
        source_connection = self.configuration.source_connection()
        client = self._client(source_connection)
        cancellation = attempt.cancellation
        with self._join() as steering:
            manifest = self._manifest(client, steering)
            origin = None
            if client is not None:
                origin = self._origin(source_connection, client)
            with (
                self.cache.partials.ingest(
                    self.workspace, manifest, cancelled=lambda: cancellation.requested
                ) as ingest,
                steering.served.serving(ingest) if steering else nullcontext(),
            ):
                attempt.listed(manifest.size_bytes, ingest.held_bytes())
                self.changed()
                self._fill(ingest, origin, steering)
                sealed = ingest.seal(
                    published_at=self.clock.now(),
                    attempt=self.workspace.number,
                    source=attempt.progress().source,
                )
                self.cache.trees.publish(sealed)

    def _fill(self, ingest: Ingest, origin: Source | None, steering: Steering | None) -> None:
        """Reuse the files that other trees have, reserve space, and download the rest.

        The bytes come from the source, which is `origin`, and from peers if peer sync is on.

        Rules: NS-REQ-05, NS-DL-06.
        """
        attempt = self.attempt
        cancellation = self.attempt.cancellation
        sample = None
        tenant = self.permit.namespace
        if origin is not None:
            has_peers = functools.cache(lambda: steering is not None and steering.has_peers())
            sample = Sampler(origin, self.scheduler, self.clock, cancellation, has_peers, tenant)
        reuse_files(
            ingest,
            self.cache.trees,
            sample=sample,
            reserve=functools.partial(self.collector.reserve, attempt.digest, ingest),
            hashed=attempt.found_locally,
            cancelled=lambda: cancellation.requested,
        )
        attempt.listed(ingest.manifest.size_bytes, ingest.held_bytes())
        with self.scheduler.fill(ingest, origin, attempt, cancellation, tenant) as transfer:
            if steering is not None:
                steering.steer(transfer, sample)
            transfer.finish()

    def _origin(self, source_connection: SourceConnection, client: SourceClient) -> Source:
        """Return the origin of the download, with this artifact's repository and credential.

        Rule: NS-DL-22.
        """
        permit = self.permit
        repository = self.permit.source.repository
        url_of = functools.partial(client.file_url, repository, permit.resolved.revision)
        return source_connection.origin(
            url_of, lambda: client.signer(repository, self.attempt.credential(permit))
        )

    def _join(self) -> AbstractContextManager[Steering | None]:
        """Return a context that coordinates the download with peers; it yields None if disabled.

        Rule: PS-OFF-01.
        """
        peers = self.peers
        spec = self.configuration.spec
        if peers is None or spec is None or spec.peer_sync_enabled is False:
            return nullcontext()
        return peers.join(self.attempt.digest, self.attempt.cancellation)

    def _client(self, source_connection: SourceConnection) -> SourceClient | None:
        """Return the client of the artifact's source, or None if only peers can have the files.

        That is so if the artifact resolved to its `expectedDigest` without a commit, or if its
        source no longer has the files.

        Rules: NS-DL-05, NS-FR-01.

        Raises:
            AttemptError: `InvalidRequest`, the configuration has no usable endpoint for the source.
        """
        permit = self.permit
        source = permit.source
        if isinstance(source, UploadedSource) or permit.peers_only or not permit.resolved.revision:
            return None
        try:
            client = source_connection.client(source.kind)
            client.signer(source.repository, None)  # fails if its server is not named
        except (ConfigurationError, SourceError) as error:
            raise AttemptError(
                FailureReason.INVALID_REQUEST, str(error), detail=error.detail
            ) from error
        return client

    def _manifest(self, client: SourceClient | None, steering: Steering | None) -> Manifest:
        """Return the manifest from the source, or from a peer if that is absent or unavailable.

        If the source asks for a pause and no peer has the manifest, the listing waits instead of
        failing, because all nodes behind one IP address share the source's rate limit.

        Rules: NS-DL-05, NS-FR-03.
        """
        asking = threading.Lock()  # a bucket is listed by several threads
        of_peer: Manifest | None = None

        def no_peer_has_it() -> bool:
            nonlocal of_peer
            with asking, applying(None), tracked_by(None):  # not as a part of the source's listing
                of_peer = of_peer or (steering.listing() if steering else None)
            return of_peer is None

        unavailable = self._no_peer_error()
        if client is not None:
            try:
                return self._list(client, no_peer_has_it)
            except AttemptError as error:
                if error.reason is not FailureReason.SOURCE_UNAVAILABLE:
                    raise
                unavailable = error
        no_peer_has_it()
        if of_peer is None:
            raise unavailable
        return of_peer

    def _no_peer_error(self) -> AttemptError:
        message = f"no node holds {self.attempt.digest}"
        if self.permit.peers_only:
            message += ", and its source no longer does; see the ModelArtifact's Degraded condition"
        elif isinstance(self.permit.source, UploadedSource):
            message += ", and no source does; ask an administrator to upload it again"
        return AttemptError(FailureReason.SOURCE_UNAVAILABLE, message)

    def _list(self, client: SourceClient, insists: Callable[[], bool]) -> Manifest:
        """List the selected files at the resolved commit, and check the listing's digest.

        Rules: NS-DL-03, NS-DL-04, NS-FR-04.

        Raises:
            AttemptError: `IntegrityMismatch` if the digest is not the artifact's, or else the
                reason why the listing failed.
        """
        repository = self.permit.source.repository
        commit = self.permit.resolved.revision
        cancellation = self.attempt.cancellation

        def report_pause(setback: Setback, seconds: float) -> None:
            if setback.asked_seconds > LONG_PAUSE_SECONDS:
                open_request.excuse(seconds)
                why = pause_message(setback.why, self.clock.now() + seconds)
                _log.warning("%s: digest=%s", why, self.attempt.digest)
                self.attempt.delayed(why, self.clock.monotonic() + seconds)

        patience = Patience(self.clock, _FIRST_REPEATS, on_pause=report_pause, insists=insists)
        with (
            SourceTimeouts(self.clock).source_call(patience) as open_request,
            cancellation.attached(open_request.abort),
        ):
            try:
                token = self.attempt.credential(self.permit)
                found = client.list_tree(
                    repository, commit, token, FileSelection(self.permit.patterns)
                )
                manifest = Manifest.of(found)
            except SourceError as error:
                if cancellation.requested:
                    raise AttemptError(FailureReason.CANCELED) from error
                if error.foreign and self.permit.in_outage:
                    # The worker decides whether a proxy's denial counts. If not, peers may help.
                    error.reason = ResolutionReason.SOURCE_UNAVAILABLE
                late = open_request.too_long if open_request.aborted else ""
                raise listing_error(error, late) from error
        if cancellation.requested:
            raise AttemptError(FailureReason.CANCELED)
        if manifest.digest != self.attempt.digest:
            raise AttemptError(
                FailureReason.INTEGRITY_MISMATCH,
                "the digest of the file listing differs from the artifact's digest",
                detail=f"repository={repository} commit={commit} listed={manifest.digest}",
            )
        return manifest
