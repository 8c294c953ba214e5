"""Asks a source whether a token is valid, once for all the artifacts that share its Secret."""

import threading
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.errors import SourceError
from gpustack_delivery.net.open_requests import current_request
from gpustack_delivery.ports import Clock, SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.timeouts import SourceCall
from gpustack_delivery.worker.access.connections import server_of

_FRESH_SECONDS: Final = 60.0


@dataclass(slots=True)
class _Verdict:
    """What a server said about one version of a Secret; `accepted` is None if it did not say."""

    version: str
    accepted: bool | None = None
    asked_at: float = -inf
    lock: threading.Lock = field(default_factory=threading.Lock)


class TokenChecks:
    """Remembers each server's verdict on each Secret, but not the token.

    `_lock` guards `_verdicts`. A verdict's own lock is held during the request, so that other
    artifacts wait for the answer instead of asking too.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._verdicts: dict[tuple[str, ...], _Verdict] = {}

    def is_rejected(
        self,
        client: SourceClient,
        artifact: ModelArtifact,
        token: Token,
        version: str,
        *,
        doubted: bool,
    ) -> bool:
        """Return whether the source is known to reject the token in an artifact's Secret.

        Args:
            client: the client of the artifact's source.
            artifact: an artifact with a Secret.
            token: the Secret's token.
            version: the Secret's resourceVersion.
            doubted: the artifact has just lost or regained access. A token can expire without a new
                version, so the source is then asked again, but at most once a minute.
        """
        key = _key(artifact)
        with self._lock:
            verdict = self._verdicts.get(key)
            if verdict is None or verdict.version != version:
                verdict = self._verdicts[key] = _Verdict(version)
        with verdict.lock:
            now = self._clock.monotonic()
            if (doubted or verdict.accepted is None) and now - verdict.asked_at >= _FRESH_SECONDS:
                with suppress(SourceError):  # the artifact's own request reports these
                    verdict.accepted = client.accepts(token)
                operation = current_request()
                if not (isinstance(operation, SourceCall) and operation.interrupted):
                    verdict.asked_at = now  # an interrupted query is run again at once
            return verdict.accepted is False

    def forget(self, artifact: ModelArtifact) -> None:
        """Forget the verdict on a deleted artifact's Secret."""
        with self._lock:
            self._verdicts.pop(_key(artifact), None)

    def clear(self) -> None:
        """Forget all verdicts, because other servers may answer now."""
        with self._lock:
            self._verdicts.clear()


def _key(artifact: ModelArtifact) -> tuple[str, ...]:
    source = artifact.spec.source
    if not isinstance(source, RemoteSource):
        return ()
    return artifact.metadata.namespace, source.secret_name, *server_of(source)
