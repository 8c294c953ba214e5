"""Maps the shares of `decisions.line.shares` to the files of one download."""

from __future__ import annotations

from collections.abc import Iterable

from gpustack_delivery.decisions.line.shares import SHARES, Lease, may_fetch, split
from gpustack_delivery.store.ingest import Ingest


class SharedFiles:
    """Divides a download's files into shares for helpers. Only the attempt's thread may call it."""

    def __init__(self, ingest: Ingest) -> None:
        entries = ingest.manifest.entries
        shares = split([entry.size_bytes for entry in entries])
        self._ingest = ingest
        self._share_of = {entry.path: share for entry, share in zip(entries, shares, strict=True)}
        self._paths: dict[frozenset[int], frozenset[str]] = {}

    def missing(self) -> list[int]:
        """Return how many bytes of each share the node lacks."""
        missing = [0] * SHARES
        for entry, offset in self._ingest.missing().items():
            missing[self._share_of[entry.path]] += entry.size_bytes - offset
        return missing

    def lease(self, share: int | None) -> Lease | None:
        """Return a head's request that a helper download this share, or None without a share."""
        if share is None:
            return None
        return Lease(share, self.missing()[share])

    def withheld_by(self, lease: Lease) -> frozenset[str]:
        """Return the files that a helper must not request from the hub now."""
        if may_fetch(lease, self.missing(), self._ingest.manifest.size_bytes):
            return self.all_but(lease.share)
        return self.paths(range(SHARES))

    def all_but(self, share: int) -> frozenset[str]:
        """Return the files of all other shares."""
        return self.paths(other for other in range(SHARES) if other != share)

    def paths(self, shares: Iterable[int]) -> frozenset[str]:
        """Return the files of some shares. The result is cached, since every poll needs it."""
        key = frozenset(shares)
        if key not in self._paths:
            self._paths[key] = frozenset(p for p, share in self._share_of.items() if share in key)
        return self._paths[key]
