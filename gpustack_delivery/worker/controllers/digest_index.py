"""An index of NodeModelStore entries by digest and node.

It is updated from informer events, so a node's report touches only its changed entries.
"""

import threading
from collections.abc import Callable

from gpustack_delivery.api_types.node_store import ModelEntry, NodeModelStore
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.informers import Informers

type Listener = Callable[[str, ModelEntry | None, ModelEntry | None], None]
"""Called with digest, old entry and new entry when a node's entry changes."""


class DigestIndex:
    """An index of the models that nodes report, by digest; create it before the informers start.

    `_lock` guards `_entries`. Listeners are called without it, so they may read the index.
    """

    def __init__(self, informers: Informers) -> None:
        self._lock = threading.Lock()
        self._entries: dict[str, dict[str, ModelEntry]] = {}
        self._listeners: list[Listener] = []
        informers.node_stores.subscribe(self._changed)

    def possibly_stale(self, digest: str) -> dict[str, ModelEntry]:
        """Return what each node last reported about a digest, even one that is out of service."""
        with self._lock:
            return dict(self._entries.get(digest, {}))

    def subscribe(self, listener: Listener) -> None:
        """Call a listener for every changed entry, on the informer's thread."""
        self._listeners.append(listener)

    def _changed(self, key: Key, old: NodeModelStore | None, new: NodeModelStore | None) -> None:
        _, node = key
        before = _by_digest(old)
        after = _by_digest(new)
        changed = [
            (digest, before.get(digest), after.get(digest))
            for digest in before.keys() | after.keys()
            if before.get(digest) != after.get(digest)
        ]
        with self._lock:
            for digest, _, entry in changed:
                self._set_entry(digest, node, entry)
        for digest, was, entry in changed:
            for listener in self._listeners:
                listener(digest, was, entry)

    def _set_entry(self, digest: str, node: str, entry: ModelEntry | None) -> None:
        if entry is not None:
            self._entries.setdefault(digest, {})[node] = entry
            return
        holders = self._entries[digest]
        del holders[node]
        if not holders:
            del self._entries[digest]


def _by_digest(store: NodeModelStore | None) -> dict[str, ModelEntry]:
    if store is None:
        return {}
    return {entry.digest: entry for entry in store.status.models.possibly_stale}
