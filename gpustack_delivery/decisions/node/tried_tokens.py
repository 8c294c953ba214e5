"""Remembers which tokens a source has failed with, so that a corrected token is tried sooner.

The failure record on disk says that a source failed, but must hold nothing derived from a token. So
the tokens' hashes are kept here, in memory. After a restart every token counts as tried until the
source fails again, which keeps the recorded backoff in force.
"""

from gpustack_delivery.redaction import Token


class TriedTokens:
    """Hashes of the tokens with which downloads failed, by digest and source. Not thread-safe."""

    def __init__(self) -> None:
        self._hashes: dict[str, dict[str, set[int]]] = {}

    def add(self, digest: str, source: str, token: Token | None) -> None:
        """Note that a source failed with this token."""
        by_source = self._hashes.setdefault(digest, {})
        by_source.setdefault(source, set()).add(hash(token))

    def is_new(self, digest: str, source: str, token: Token | None) -> bool:
        """Say whether the source is known to have failed only with other tokens.

        Rule: NS-DL-27.
        """
        tried = self._hashes.get(digest, {}).get(source)
        return token is not None and tried is not None and hash(token) not in tried

    def forget(self, digest: str) -> None:
        """Forget the tokens of a digest that is published."""
        self._hashes.pop(digest, None)
