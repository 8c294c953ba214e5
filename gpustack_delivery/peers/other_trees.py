"""Finds missing files in other nodes' trees of other digests, such as an earlier revision.

Only a node that reads from the origin does this. The nodes that follow it get the files from it.

1. `find` fetches the listings of at most `COMPARED_TREES` other trees, the closest in size first.
   It matches their files by digest and size, except those that are no larger than a sample.
2. `prove` checks access to each match, as `download.reuse` does for local files. The artifact's own
   origin must send a random range of the file to the artifact's credential, and the peer's file
   must have the same bytes there.
3. `sources` offers the proved files to the transfer, which verifies them like any others. The
   origin is asked for such a file only if no usable peer is left for it, or during a speed probe.
"""

import logging
from collections import defaultdict
from collections.abc import Container
from functools import partial
from itertools import islice
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.decisions.chain.slow_sources import Cooldowns
from gpustack_delivery.decisions.chain.state import READY_SOURCES
from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.download.reuse import SAMPLE_BYTES, AccessProofs, Sample
from gpustack_delivery.errors import AttemptError
from gpustack_delivery.peers.client import PeerClient, PeerSource, ask_all, file_url, route
from gpustack_delivery.peers.directory import HeldTree
from gpustack_delivery.peers.neighbours import Neighbours
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.sharing import Content

COMPARED_TREES: Final = 32
"""How many listings are fetched. Statuses name no repository, so the nearest in size are used."""
_log = logging.getLogger(__name__)


class OtherTrees:
    """Finds an attempt's missing files in peers' trees of other digests, to download them there.

    Not thread-safe: only the attempt's thread changes it. `find` and `prove` may raise `Canceled`.
    """

    def __init__(
        self, client: PeerClient, neighbours: Neighbours, ingest: Ingest, cancellation: Cancellation
    ) -> None:
        self._client = client
        self._neighbours = neighbours
        self._ingest = ingest
        self._cancellation = cancellation
        self._found: dict[ManifestEntry, tuple[str, str]] = {}  # the other tree, and its path there
        self._sources: list[PeerSource] = []
        self._trees: dict[str, HeldTree] = {}

    def find(self) -> set[str]:
        """Find this download's missing files in peers' other models, and return their paths."""
        wanted = defaultdict(list)
        for entry in self._ingest.missing():
            if entry.size_bytes > SAMPLE_BYTES:  # a smaller file costs no more than its proof
                wanted[entry.content].append(entry)
        if wanted:
            self._trees = self._neighbours.other_trees()
        trees = self._trees
        size_bytes = self._ingest.manifest.size_bytes
        held = [digest for digest in trees if self._holders(digest)]
        held.sort(key=lambda digest: abs(trees[digest].size_bytes - size_bytes))
        ask = partial(self._wanted_files, wanted)
        for digest, files in ask_all(ask, held[:COMPARED_TREES], self._cancellation).items():
            if isinstance(files, AttemptError):
                continue
            for theirs in files:
                for entry in wanted.pop(theirs.content, ()):
                    self._found[entry] = digest, theirs.path
        return {entry.path for entry in self._found}

    def prove(self, sample: Sample) -> None:
        """Add peers as sources for the files from `find` that the origin lets this node read."""
        proofs = AccessProofs(sample)
        proved = set()

        def try_to_prove(entry: ManifestEntry) -> None:
            if self._is_proved(proofs, entry):
                proved.add(entry)

        ask_all(try_to_prove, list(self._found), self._cancellation)
        by_tree = defaultdict[str, list[ManifestEntry]](list)
        for entry, (digest, _) in self._found.items():
            if entry in proved:
                by_tree[digest].append(entry)
        for digest, entries in by_tree.items():
            sizes = {entry.path: entry.size_bytes for entry in entries}
            paths = {entry.path: self._found[entry][1] for entry in entries}
            for node, url in self._holders(digest).items():
                tree_url = route(url, "trees", digest)
                self._sources.append(PeerSource(self._client, node, url, tree_url, sizes, paths))
            _log.info("files come from another tree: tree=%s files=%d", digest, len(entries))

    def sources(self, passed: Cooldowns[str], now: float) -> list[PeerSource]:
        """Return the peers' other trees with a missing file, except on failed or slow nodes."""
        by_path = self._ingest.manifest.by_path
        verified = self._ingest.is_verified
        return [
            source
            for source in self._sources
            if not passed.has(source.node, now)
            and self._neighbours.is_usable(source.node)
            and not all(verified(by_path[path]) for path in source.paths or ())
        ]

    def drop(self, failed: PeerSource) -> None:
        """Remove a failed source. Other holders of its tree, or the origin, then send its files."""
        self._sources = [source for source in self._sources if source is not failed]

    def _holders(self, digest: str) -> dict[str, str]:
        nodes = filter(self._neighbours.is_usable, self._trees[digest].nodes)
        return {node: self._neighbours.roster.urls[node] for node in islice(nodes, READY_SOURCES)}

    def _wanted_files(self, wanted: Container[Content], digest: str) -> list[ManifestEntry]:
        """Return only the wanted entries of a tree's listing, which may be very long."""
        for url in self._holders(digest).values():
            try:
                listing = self._client.listing(url, digest)
                return [entry for entry in listing.entries if entry.content in wanted]
            except AttemptError as error:
                _log.info("a peer's tree cannot be compared: url=%s %s", url, error)
        return []

    def _is_proved(self, proofs: AccessProofs, entry: ManifestEntry) -> bool:
        """Return whether the origin and a holder of the file agree on a random range of it."""
        proof = proofs.of(entry)
        if proof is None:
            return False
        start, expected = proof
        digest, path = self._found[entry]
        for url in self._holders(digest).values():
            try:
                there = file_url(route(url, "trees", digest), path)
                return self._client.read(there, start, start + len(expected)) == expected
            except AttemptError as error:
                _log.info("a peer's file cannot be compared: url=%s %s", url, error)
        return False
