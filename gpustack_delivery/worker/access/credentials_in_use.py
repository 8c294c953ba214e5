"""Finds out within minutes that a source no longer accepts a credential that Pods depend on.

Revalidation comes once a day, so the first to notice a withdrawn token would be the Pod that a
drain has just evicted. A source is therefore asked about each such Secret every few minutes, by
whichever of its artifacts comes first. The answer changes no status. A refusal only brings forward
the revalidation of the Secret's artifacts, which alone decides.
"""

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.decisions.artifacts.connection_changes import gets_connection_checks
from gpustack_delivery.decisions.artifacts.outcomes import StepFailure
from gpustack_delivery.decisions.artifacts.retry_delays import retry_delay
from gpustack_delivery.decisions.pods.restarting import PodNeeds
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.key_index import KeyIndex
from gpustack_delivery.net.rate_limits import leaving_a_reserve
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.worker.access.connections import server_of
from gpustack_delivery.worker.controllers import ControllerContext
from gpustack_delivery.worker.controllers.artifact_sources import ArtifactSources

CHECK_SECONDS: Final = 480.0
"""With the minute that confirms a refusal, an artifact is revoked within ten minutes."""

type _Login = tuple[str, ...]


@dataclass(slots=True)
class _Checks:
    """When one server was last asked about one Secret, and the pause after that."""

    asked_at: float = -inf
    pause_seconds: float = CHECK_SECONDS


class CredentialsInUse:
    """Checks the Secrets of the artifacts in use; thread-safe for different artifacts.

    Args:
        enqueue: has artifacts reconciled.
        doubt: has an artifact revalidated now.
    """

    def __init__(
        self,
        context: ControllerContext,
        sources: ArtifactSources,
        enqueue: Callable[[Iterable[Key]], None],
        doubt: Callable[[ModelArtifact], None],
    ) -> None:
        self._clock = context.clock
        self._artifacts = context.informers.artifacts
        self._sources = sources
        self._enqueue = enqueue
        self._doubt = doubt
        self._lock = threading.Lock()
        self._checks: dict[tuple[_Login, bool], _Checks] = {}  # public models apart
        self._is_public: dict[str, bool] = {}  # by UID
        self._pods = KeyIndex(_mounted)
        self._users = KeyIndex(_logins)
        context.informers.running_pods.subscribe(self._pod_changed)
        self._artifacts.subscribe(self._artifact_changed)

    def advance(self, artifact: ModelArtifact, *, has_consumer: bool) -> float | None:
        """Check an artifact's credential if that is due; return the seconds until the next look.

        An artifact that is not healthy needs none, since its source is asked again anyway.

        Args:
            has_consumer: a ModelDeployment or an Instance names it, whose Pods may not mount it.
        """
        source, status = artifact.spec.source, artifact.status
        in_use = has_consumer or self._pods.keys(artifact.metadata.key)
        if not (in_use and isinstance(source, RemoteSource) and gets_connection_checks(status)):
            return None
        if not source.secret_name:
            return None
        login = _login(artifact.metadata.namespace, source)
        expiry, _ = self._sources.expiry(artifact)
        now = self._clock.now()
        with self._lock:
            was_public = self._is_public.get(artifact.metadata.uid, False)
            checks = self._checks.setdefault((login, was_public), _Checks())
            known_at = max(checks.asked_at, status.last_validated_time or 0.0)
            due = known_at + checks.pause_seconds
            if expiry and expiry.at and expiry.at > known_at:
                due = min(due, expiry.at)
            if known_at <= now < due:  # the clock may have been set back
                return due - now
            before, checks.asked_at = checks.asked_at, now
        with leaving_a_reserve(urgent=True):
            outcome = self._sources.ask(artifact, partial(self._ask, artifact, source))
        if outcome is None:  # interrupted, so the check is still due
            checks.asked_at = before
            return 0.0
        failure = outcome if isinstance(outcome, StepFailure) else None
        checks.pause_seconds = CHECK_SECONDS
        if not (failure or was_public) and self._is_public.get(artifact.metadata.uid):
            checks.asked_at = before  # that has shown nothing about the private models
            self._enqueue(self._users.keys(login))
        elif failure and failure.reason is ResolutionReason.SOURCE_UNAVAILABLE:
            checks.pause_seconds = retry_delay(failure)
        elif failure:
            for namespace, name in self._users.keys(login):
                if user := self._artifacts.get(name, namespace):
                    self._doubt(user)
        return checks.pause_seconds

    def _ask(
        self, artifact: ModelArtifact, source: RemoteSource, client: SourceClient, token: Token
    ) -> None:
        """Ask a hub whose token this is, and any other source for the model's list of files.

        A mirror may require a token without telling whose it is. Unless the hub vouches for it, the
        model is therefore asked for. A public model cannot stand in for private ones.

        Raises:
            SourceError: the source refuses the credential, or fails.
        """
        commit = artifact.status.resolved.revision if artifact.status.resolved else ""
        probe = partial(client.probe, source.repository, commit, patterns=artifact.spec.patterns)
        if source.kind.is_model_hub:
            with suppress(SourceError):
                if client.accepts(token):
                    return
        probe(token)
        if source.kind.is_model_hub and artifact.metadata.uid not in self._is_public:
            try:
                probe(None)
            except SourceError as error:
                if error.reason is ResolutionReason.SOURCE_UNAVAILABLE:
                    raise
                self._is_public[artifact.metadata.uid] = False
            else:
                self._is_public[artifact.metadata.uid] = True

    def _pod_changed(self, key: Key, old: PodNeeds | None, new: PodNeeds | None) -> None:
        for namespace, name in self._pods.changed(key, old, new):
            artifact = self._artifacts.get(name, namespace)
            if new and artifact and artifact.secret_name:
                self._enqueue([(namespace, name)])

    def _artifact_changed(
        self, key: Key, old: ModelArtifact | None, new: ModelArtifact | None
    ) -> None:
        for login in self._users.changed(key, old, new):
            if not self._users.keys(login):
                for is_public in (False, True):
                    self._checks.pop((login, is_public), None)
        # A revalidation may be the first since the model was gated.
        if old and not (new and new.status.resolved == old.status.resolved):
            self._is_public.pop(old.metadata.uid, None)


def _login(namespace: str, source: RemoteSource) -> _Login:
    return namespace, source.secret_name, *server_of(source)


def _logins(key: Key, artifact: ModelArtifact) -> set[_Login]:
    source = artifact.spec.source
    if isinstance(source, RemoteSource) and source.secret_name:
        return {_login(key[0], source)}
    return set()


def _mounted(key: Key, needs: PodNeeds | None) -> set[Key]:
    return {(key[0], volume.artifact) for volume in (needs.volumes if needs else ())}
