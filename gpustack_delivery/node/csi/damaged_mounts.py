"""Tracks the mounts of damaged or removed trees, and warns their Pods with Events.

A mount stays damaged until it is unmounted, even if its tree has been downloaded again, because the
bind mount still shows the old files. Its Event is repeated, since Events expire and nothing else
names the Pod. An unresponsive filesystem may recover, so it does not count as damage, and its Pods
are warned only while it is unresponsive.
"""

import threading
from collections.abc import Container, Iterable, Sequence
from math import inf
from typing import Final

from gpustack_delivery.node.csi.pod_events import PodEvents
from gpustack_delivery.ports import Clock, Mount
from gpustack_delivery.store.ledger.place import path_in_filesystem
from gpustack_delivery.store.ledger.references import Reference
from gpustack_delivery.store.node_cache import NodeCache

_REPEAT_SECONDS: Final = 240.0


class DamagedMounts:
    """Tracks a node's mounts of damaged or removed trees, and warns their Pods. Thread-safe."""

    def __init__(self, events: PodEvents, clock: Clock) -> None:
        self._events = events
        self._clock = clock
        self._lock = threading.Lock()
        self._told_at: dict[Reference, float] = {}
        self._all_told_at = -inf

    def count(self) -> int:
        """Return the number of damaged mounts."""
        return len(self._told_at)

    def add(self, references: Iterable[Reference]) -> None:
        """Note mounts as damaged, and queue an Event for each, at most every four minutes."""
        now = self._clock.monotonic()
        with self._lock:
            for reference in references:
                if now - self._told_at.get(reference, -inf) >= _REPEAT_SECONDS:
                    self._told_at[reference] = now
                    self._events.damaged(reference)

    def tell_out_of_reach(self, cache: NodeCache) -> None:
        """Warn every Pod with a mount that the cache is unavailable, at most every four minutes.

        This never blocks.
        """
        now = self._clock.monotonic()
        if now - self._all_told_at >= _REPEAT_SECONDS:
            self._all_told_at = now
            for reference in cache.references.all():
                self._events.out_of_reach(reference)

    def forget_ended(self, cache: NodeCache) -> None:
        """Stop tracking the damaged mounts that have been unmounted."""
        with self._lock:
            live = set(cache.references.all())
            self._told_at = {one: at for one, at in self._told_at.items() if one in live}

    def search(self, cache: NodeCache, table: Sequence[Mount], inspected: Container[str]) -> None:
        """Find damaged mounts in the mount table, as after a restart, and repeat the Events."""
        home = path_in_filesystem(cache.root.path, table)
        broken = {str(one.target) for one in table if cache.shows_damage(one, inspected, home)}
        references = cache.references.all()
        self.add([one for one in references if one.target in broken or one in self._told_at])
