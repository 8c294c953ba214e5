"""Writes each node's `spec.kept`: the imported models that its collection must not remove.

A model is kept while no source has it, and a ModelGrant or an artifact names it. Only the worker
sees all nodes, so only it can let a peer's copy take over when the importing node is gone.
"""

from collections.abc import Callable, Iterator
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.grant import ModelGrant
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState, NodeModelStore
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES
from gpustack_delivery.decisions.only_copies import Holder, has_source, keepers
from gpustack_delivery.kube.informer import Key, Listener
from gpustack_delivery.kube.key_index import KeyIndex
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler
from gpustack_delivery.worker.controllers.digest_index import DigestIndex
from gpustack_delivery.worker.node_health import NodeJudge

_SKEW_SECONDS: Final = 600.0


class KeptCopies(Reconciler):
    """The controller of `spec.kept`; the name in a key is a digest."""

    def __init__(self, context: ControllerContext, index: DigestIndex, nodes: NodeJudge) -> None:
        super().__init__(context, "kept-copies", threads=1)
        self._index = index
        self._nodes = nodes
        self._artifacts = KeyIndex(_named)
        self._grants = KeyIndex[ModelGrant, str](lambda _, grant: [grant.spec.manifest_digest])
        self._keeping = KeyIndex[NodeModelStore, str](lambda _, store: store.spec.kept)
        self._importing = KeyIndex(_imported)
        self._needed: set[str] = set()  # outlasts the object of a keeper that is deleted
        informers = context.informers
        informers.artifacts.subscribe(self._artifact_changed)
        informers.grants.subscribe(self._updating(self._grants.changed))
        informers.node_stores.subscribe(self._updating(self._keeping.changed))
        informers.node_stores.subscribe(self._updating(self._importing.changed))
        index.subscribe(lambda digest, _old, _new: self._review(digest))
        nodes.subscribe(self._node_changed)

    def _updating[T](self, update: Callable[[Key, T | None, T | None], set[str]]) -> Listener[T]:
        """Return a listener that updates an index, and enqueues the digests that have changed."""
        return lambda *event: self._controller.enqueue_all(("", one) for one in update(*event))

    def _artifact_changed(
        self, key: Key, old: ModelArtifact | None, new: ModelArtifact | None
    ) -> None:
        self._artifacts.changed(key, old, new)
        for artifact in filter(None, (old, new)):
            self._review(*_named(key, artifact))

    def _node_changed(self, node: str) -> None:
        if store := self._informers.node_stores.get(node):
            self._review(*(entry.digest for entry in store.status.models.possibly_stale))

    def _review(self, *digests: str) -> None:
        self._controller.enqueue_all(("", one) for one in digests if self._is_import(one))

    def _is_import(self, digest: str) -> bool:
        """Return whether a digest was imported. The node that imported it may be gone."""
        indexes = self._importing, self._keeping, self._grants
        return digest in self._needed or any(index.keys(digest) for index in indexes)

    def _reconcile(self, key: Key) -> None:
        _, digest = key
        current = {node for _, node in self._keeping.keys(digest)}
        if self._is_needed(digest):
            self._needed.add(digest)
            wanted = keepers(self._holders(digest), current)
        else:
            self._needed.discard(digest)
            wanted = set()
        for node in (*(wanted - current), *(current - wanted)):  # never without a keeper
            store = self._informers.node_stores.get(node)
            if store is None:
                continue
            kept = set(store.spec.kept) - {digest} | ({digest} if node in wanted else set())
            patch = {
                # A stale cache must not drop another digest from the list.
                "metadata": {"resourceVersion": store.metadata.resource_version},
                "spec": {"kept": sorted(kept) or None},
            }
            self._kube.merge_patch(NODE_MODEL_STORES, node, patch)

    def _is_needed(self, digest: str) -> bool:
        get = self._informers.artifacts.get
        naming = list(filter(None, (get(name, at) for at, name in self._artifacts.keys(digest))))
        is_named = bool(naming or self._grants.keys(digest))
        times = [
            entry.imported_time or 0.0 for entry in self._index.possibly_stale(digest).values()
        ]
        # No check could ever follow the import of a node whose clock is far ahead.
        imported_at = max((at for at in times if at < self._clock.now() + _SKEW_SECONDS), default=0)
        return is_named and self._is_import(digest) and not has_source(naming, imported_at)

    def _holders(self, digest: str) -> dict[str, Holder]:
        return {
            node: Holder(_is_imported(entry), self._nodes.health(node).available)
            for node, entry in self._index.possibly_stale(digest).items()
            if entry.state is ModelState.READY
        }


def _named(_key: Key, artifact: ModelArtifact) -> Iterator[str]:
    if digest := artifact.status.digest or artifact.spec.expected_digest:
        yield digest


def _imported(_key: Key, store: NodeModelStore) -> Iterator[str]:
    return (entry.digest for entry in store.status.models.possibly_stale if _is_imported(entry))


def _is_imported(entry: ModelEntry) -> bool:
    return entry.imported_time is not None
