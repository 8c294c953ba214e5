"""Credentials that arrived while their digest was in backoff because another one was refused.

Backoff is per digest, and an attempt starts with the first call after it. A Pod with a wrong
credential could thus starve the others. So the next attempt starts as soon as the backoff ends,
with the credentials that were not refused yet. They are kept only in memory, until that attempt
ends.

Rules: NS-DL-22, NS-DL-26, NS-DL-27.
"""

from __future__ import annotations

from collections.abc import Set

from gpustack_delivery.decisions.authorization import MountGrant
from gpustack_delivery.node.attempt import Attempt
from gpustack_delivery.redaction import Token


class UntriedCredentials:
    """The untried credentials of one node, by digest; not thread-safe."""

    def __init__(self) -> None:
        self._refused: dict[str, set[tuple[str, Token | None]]] = {}
        self._kept: dict[str, dict[str, tuple[MountGrant, Token]]] = {}

    def refused(self, attempt: Attempt) -> None:
        """Note that a hub refused all credentials of an attempt."""
        tried = {(grant.artifact_uid, attempt.credential(grant)) for grant in attempt.sources()}
        self._refused.setdefault(attempt.digest, set()).update(tried)

    def forget(self, digest: str) -> None:
        """Forget everything of a digest: it is published, or its Pods are gone."""
        self._refused.pop(digest, None)
        self._kept.pop(digest, None)

    def keep(self, grant: MountGrant, token: Token | None) -> bool:
        """Keep a credential for the next attempt unless it was refused; say whether it is kept."""
        refused = self._refused.get(grant.digest)
        if token is None or refused is None or (grant.artifact_uid, token) in refused:
            return False
        self._kept.setdefault(grant.digest, {})[grant.artifact_uid] = (grant, token)
        return True

    def digests(self) -> tuple[str, ...]:
        """Return the digests for which some credential is kept."""
        return tuple(self._kept)

    def add_to(self, attempt: Attempt, artifacts: Set[str], now: float) -> bool:
        """Add the kept credentials to a new attempt; say whether there were any.

        Args:
            artifacts: the UIDs of those that Pods still wait for.
            now: on the monotonic clock.
        """
        kept = self._kept.pop(attempt.digest, {})
        wanted = [found for uid, found in kept.items() if uid in artifacts]
        for grant, token in wanted:
            attempt.join(grant, token, now)
        return bool(wanted)
