"""Keeps each prefetch's share of its binding current, and pins what the shares say.

The prefetches of a namespace draw on one budget, so they are judged together. The controllers of
prefetches and of bindings read the result, and so cannot disagree with the pins.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState, NodeModelStore
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.api_types.stores import ModelStore, ModelStoreBinding
from gpustack_delivery.decisions.entitlement import is_entitled, is_withheld
from gpustack_delivery.decisions.node.reporting import reports_cache_failure
from gpustack_delivery.decisions.prefetches import allotment, retention
from gpustack_delivery.decisions.prefetches.allotment import NodeNames, Share
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler
from gpustack_delivery.worker.controllers.digest_index import DigestIndex
from gpustack_delivery.worker.controllers.shares.pins import Pins
from gpustack_delivery.worker.controllers.shares.targets import TargetNodes, active_nodes
from gpustack_delivery.worker.informers import NodeFacts
from gpustack_delivery.worker.node_health import NodeJudge

_BATCH_SECONDS: Final = 1.0


class Shares(Reconciler):
    """Computes the shares of prefetches; keys are a namespace and an empty name.

    A namespace's shares are replaced as a whole, and only by its reconcile, so reads need no lock.
    """

    def __init__(
        self, context: ControllerContext, digest_index: DigestIndex, nodes: NodeJudge
    ) -> None:
        super().__init__(context, "shares", threads=2)
        informers = context.informers
        self._digest_index = digest_index
        self._nodes = nodes
        self._targets = TargetNodes(informers)
        self._pins = Pins(context)
        self._shares: dict[str, dict[str, Share]] = {}
        self._listeners: list[Callable[[Key], None]] = []
        self._targets.subscribe(self._enqueue)
        informers.prefetches.subscribe(self._prefetch_changed)
        informers.artifacts.subscribe(self._artifact_changed)
        informers.bindings.subscribe(self._binding_changed)
        informers.stores.subscribe(self._store_changed)
        informers.nodes.subscribe(self._node_changed)
        digest_index.subscribe(self._entry_changed)
        nodes.subscribe(self._health_changed)

    def start(self) -> None:
        """Compute every share, and only then write pins; the informers must be synced."""
        for namespace in {namespace for namespace, _ in self._informers.prefetches.items()}:
            self._reconcile((namespace, ""))
        self._pins.start()
        super().start()
        self._enqueue_all()

    def stop(self) -> None:
        """Stop, and wait for running reconciles."""
        super().stop()
        self._pins.stop()

    def subscribe(self, listener: Callable[[Key], None]) -> None:
        """Call a listener with the key of each prefetch whose share has changed."""
        self._listeners.append(listener)

    def in_namespace(self, namespace: str) -> Mapping[str, Share]:
        """Return the shares of a namespace's prefetches, by name."""
        return self._shares.get(namespace, {})

    def targeting(self, node: str) -> list[Key]:
        """Return the prefetches that target a node."""
        return [
            (namespace, name)
            for namespace, shares in self._shares.copy().items()
            for name, share in shares.items()
            if node in share.targets
        ]

    def _enqueue(self, key: Key, delay: float = 0.0) -> None:
        self._controller.enqueue((key[0], ""), delay)

    def _enqueue_all(self) -> None:
        for key in self._informers.prefetches.items():
            self._enqueue(key)

    def _prefetch_changed(
        self, key: Key, old: ModelPrefetch | None, new: ModelPrefetch | None
    ) -> None:
        if not (old and new and _prefetch_inputs(old) == _prefetch_inputs(new)):
            self._enqueue(key)

    def _artifact_changed(
        self, key: Key, old: ModelArtifact | None, new: ModelArtifact | None
    ) -> None:
        if not (old and new and _artifact_inputs(old) == _artifact_inputs(new)):
            self._enqueue(key)

    def _binding_changed(
        self, key: Key, old: ModelStoreBinding | None, new: ModelStoreBinding | None
    ) -> None:
        if not (old and new and old.spec == new.spec) or new.metadata.terminating:
            self._enqueue(key)

    def _store_changed(self, _key: Key, old: ModelStore | None, new: ModelStore | None) -> None:
        if not (old and new and old.spec.node_selector == new.spec.node_selector):
            self._enqueue_all()

    def _node_changed(self, _key: Key, old: NodeFacts | None, new: NodeFacts | None) -> None:
        """Notice a node that enters or leaves a store; `TargetNodes` notices the placements."""
        if old and new and old.labels != new.labels:
            selectors = [one.spec.node_selector for one in self._informers.stores.items().values()]
            if any(one.matches(old.labels) != one.matches(new.labels) for one in selectors):
                self._enqueue_all()

    def _health_changed(self, node: str) -> None:
        for key in self.targeting(node):
            self._enqueue(key, _BATCH_SECONDS)

    def _entry_changed(self, digest: str, old: ModelEntry | None, new: ModelEntry | None) -> None:
        """Notice a report that may tell a model's size, or that changes when a copy lapses."""
        if old and new and _entry_inputs(old) == _entry_inputs(new):
            return
        for key, prefetch in self._informers.prefetches.items().items():
            artifact = self._informers.artifacts.get(prefetch.spec.artifact_name, key[0])
            resolved = artifact.status.resolved if artifact else None
            expires = prefetch.spec.retention.ttl_seconds is not None
            matters = resolved and (expires or not resolved.size_bytes)
            if matters and artifact and artifact.status.digest == digest:
                self._enqueue(key, _BATCH_SECONDS)

    def _reconcile(self, key: Key) -> float | None:
        """Compute a namespace's shares and pins; return the seconds until the next copy lapses.

        A deleted prefetch only loses its pins here. Kubernetes deletes its Pods through their owner
        references, and each node's collector removes the files later.

        Rule: MP-RES-09.
        """
        namespace, _ = key
        now = self._clock.now()
        nodes_of = cache(self._nodes_of)
        requests = [
            self._request(prefetch, nodes_of, now)
            for (space, _), prefetch in self._informers.prefetches.items().items()
            if space == namespace and not prefetch.metadata.terminating
        ]
        last = self.in_namespace(namespace)
        shares = allotment.allot(requests, last)
        if shares:
            self._shares[namespace] = shares
        else:
            self._shares.pop(namespace, None)
        self._pins.set_pins(namespace, allotment.pinned_nodes(shares.values()))
        for name in last.keys() - shares.keys():
            self._targets.drop((namespace, name))
        for name in last.keys() | shares.keys():
            if last.get(name) != shares.get(name):
                for listener in self._listeners:
                    listener((namespace, name))
        waits = (retention.lapse_waits(one.prefetch, one.entries, now) for one in requests)
        return min((wait for some in waits for wait in some), default=None)

    def _request(
        self, prefetch: ModelPrefetch, nodes_of: Callable[[tuple[str, ...]], NodeNames], now: float
    ) -> allotment.Request:
        informers = self._informers
        namespace = prefetch.metadata.namespace
        found = informers.bindings.get(prefetch.spec.binding_name, namespace)
        binding = found.spec if found and not found.metadata.terminating else None
        artifact = informers.artifacts.get(prefetch.spec.artifact_name, namespace)
        withheld = artifact is not None and is_withheld(artifact.status)
        selected = frozenset(() if withheld else self._targets.of(prefetch))
        targets = selected & nodes_of(binding.store_names) if binding else selected
        digest = allotment.entitled_digest(artifact)
        if not (artifact and artifact.status.resolved and digest):
            return allotment.Request(prefetch, binding, None, 0, targets, selected - targets)
        entries = self._digest_index.possibly_stale(digest)
        reported = max((entry.size_bytes for entry in entries.values()), default=0)
        stores = filter(None, map(informers.node_stores.get, targets))
        pinning = [store for store in stores if digest in store.spec.pinned]
        lapsed = retention.lapsed(prefetch, entries, now)
        if not is_entitled(artifact.status):  # an upgrade has yet to judge it
            selected = targets = targets & (_may_hold_import(entries, pinning) | lapsed)
        return allotment.Request(
            prefetch,
            binding,
            digest,
            artifact.status.resolved.size_bytes or reported,
            targets,
            outside=selected - targets,
            lapsed=lapsed,
            entries=entries,
            pinned_now=frozenset(store.metadata.name for store in pinning),
            dead=frozenset(node for node in targets if self._nodes.health(node).is_dead),
        )

    def _nodes_of(self, store_names: tuple[str, ...]) -> NodeNames:
        """Return the nodes of these ModelStores.

        An invalid selector is a mistake and not a withdrawal, so its store keeps the nodes that it
        has configured.
        """
        informers = self._informers
        nodes = active_nodes(informers.nodes.items())
        found: set[str] = set()
        for store in filter(None, map(informers.stores.get, store_names)):
            selector = store.spec.node_selector
            if selector.is_valid:
                found.update(name for name, labels in nodes.items() if selector.matches(labels))
            else:
                configured = informers.node_stores.items().values()
                name = store.metadata.name
                found.update(one.metadata.name for one in configured if one.spec.store == name)
        return frozenset(found)


def _may_hold_import(
    entries: Mapping[str, ModelEntry], pinning: Iterable[NodeModelStore]
) -> NodeNames:
    """Return the nodes that have a whole copy, or that pin one and cannot report their cache.

    Other pins and downloads may be another tenant's, of which an unjudged artifact must not learn.
    """
    whole = (node for node, entry in entries.items() if entry.state is ModelState.READY)
    silent = (store.metadata.name for store in pinning if reports_cache_failure(store.status))
    return frozenset((*whole, *silent))


def _prefetch_inputs(prefetch: ModelPrefetch) -> tuple[object, ...]:
    metadata = prefetch.metadata
    return metadata.uid, metadata.terminating, prefetch.spec, retention.recorded_lapses(prefetch)


def _artifact_inputs(artifact: ModelArtifact) -> tuple[object, ...]:
    status = artifact.status
    digest = allotment.entitled_digest(artifact)
    return status.resolved, digest, is_entitled(status), is_withheld(status)


def _entry_inputs(entry: ModelEntry) -> tuple[object, ...]:
    return entry.state, entry.size_bytes, entry.last_used_time, entry.referenced
