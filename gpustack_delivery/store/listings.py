"""An in-memory cache of the listings (`manifest.json`) of published trees.

A listing of 100,000 files takes about 30 MiB of memory and a second to read. Mount calls and
requests from peers tend to come in bursts, so they ask to keep the listing in memory. The periodic
inspection drops it once no such caller has requested it for a minute.
"""

import threading
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.host.keyed_locks import KeyedLocks
from gpustack_delivery.ports import Clock
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import read_listing

_IDLE_SECONDS: Final = 60.0


class Listings:
    """Reads the manifests of published trees, and caches them in memory. Thread-safe.

    `_lock` guards changes to `_kept`. `_reading` has one lock per digest, held while the listing is
    read, so that concurrent callers share one copy. It is taken before `_lock`.
    """

    def __init__(self, published: Path, clock: Clock) -> None:
        self._published = published
        self._clock = clock
        self._lock = threading.Lock()
        self._reading = KeyedLocks()
        self._kept: dict[str, tuple[Manifest, float]] = {}

    def get(self, digest: str, *, keep: bool) -> Manifest | None:
        """Return a tree's manifest, or None if its `manifest.json` is missing or damaged.

        Args:
            keep: whether to keep the manifest in memory for later calls.

        Raises:
            HostError: the manifest cannot be read.
        """
        with self._reading.locked(digest):
            kept = self._kept.get(digest)
            if kept is None:
                manifest = read_listing(self._published / hex_of(digest), digest)
            else:
                manifest, _ = kept
            if keep and manifest is not None:
                with self._lock:
                    self._kept[digest] = manifest, self._clock.monotonic()
        return manifest

    def drop_idle(self) -> None:
        """Free the cached manifests that no caller has asked to keep in the last minute."""
        oldest = self._clock.monotonic() - _IDLE_SECONDS
        with self._lock:
            self._kept = {digest: kept for digest, kept in self._kept.items() if kept[1] > oldest}
