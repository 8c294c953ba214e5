"""Maps the shares of `decisions.chain.shares` to the files of one download."""

from collections.abc import Iterable

from gpustack_delivery.decisions.chain.shares import SHARES, Lease, may_fetch, split
from gpustack_delivery.store.ingest import Ingest


class SharedFiles:
    """Splits a download's files into numbered groups (shares) for peers to fetch from the origin.

    Only the attempt's thread may call it.
    """

    def __init__(self, ingest: Ingest) -> None:
        entries = ingest.manifest.entries
        shares = split([entry.size_bytes for entry in entries])
        self._ingest = ingest
        self._share_of = {entry.path: share for entry, share in zip(entries, shares, strict=True)}
        self._paths: dict[frozenset[int], frozenset[str]] = {}
        self._burst_bytes = 0

    def missing(self) -> list[int]:
        """Return how many bytes this node lacks of each share (group of files), by share number."""
        missing = [0] * SHARES
        for entry, offset in self._ingest.missing().items():
            missing[self._share_of[entry.path]] += entry.size_bytes - offset
        return missing

    def lease(self, share: int | None) -> Lease | None:
        """Build a request that a peer fetch some files from the origin; None for no `share`."""
        if share is None:
            return None
        return Lease(share, self.missing()[share])

    def withheld_by(self, lease: Lease, read_ahead_bytes: int) -> frozenset[str]:
        """Return the paths that this node must not fetch from the origin while it helps a peer.

        These are the files that `lease` does not ask for, or all files if `may_fetch` says no.
        """
        self._burst_bytes = max(self._burst_bytes, read_ahead_bytes)
        if may_fetch(lease, self.missing(), self._ingest.manifest.size_bytes, self._burst_bytes):
            return self.all_but(lease.share)
        return self.paths(range(SHARES))

    def all_but(self, share: int) -> frozenset[str]:
        """Return the paths of the download's files, except those in the group numbered `share`."""
        return self.paths(other for other in range(SHARES) if other != share)

    def paths(self, shares: Iterable[int]) -> frozenset[str]:
        """Return the paths in these numbered groups of files; cached, as every poll needs them."""
        key = frozenset(shares)
        if key not in self._paths:
            self._paths[key] = frozenset(p for p, share in self._share_of.items() if share in key)
        return self._paths[key]
