"""A cache of the nodes that each prefetch's placement selects.

A change of a node's labels invalidates only the prefetches that start or stop matching it.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

from gpustack_delivery.api_types.prefetch import ModelPrefetch, Placement
from gpustack_delivery.decisions.prefetches.placement import (
    Labels,
    Nodes,
    derive,
    expand,
    matcher,
)
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.worker.informers import Informers, NodeFacts


@dataclass(frozen=True, slots=True)
class _Expansion:
    """A prefetch's placement and the nodes that match it; `names` is None if it is out of date."""

    placement: Placement
    artifact_name: str
    matches: Callable[[Labels], bool]
    names: tuple[str, ...] | None = None


class TargetNodes:
    """Caches target nodes by prefetch; thread-safe.

    `_lock` guards `_expansions`. Listeners are called without it.
    """

    def __init__(self, informers: Informers) -> None:
        self._informers = informers
        self._lock = threading.Lock()
        self._expansions: dict[Key, _Expansion] = {}
        self._listeners: list[Callable[[Key], None]] = []
        informers.nodes.subscribe(self._node_changed)
        informers.instance_types.subscribe(lambda _key, _old, _new: self._invalidate())
        informers.deployments.subscribe(lambda key, _old, _new: self._invalidate(key[0]))

    def subscribe(self, listener: Callable[[Key], None]) -> None:
        """Call a listener for each prefetch whose targets may have changed."""
        self._listeners.append(listener)

    def of(self, prefetch: ModelPrefetch) -> tuple[str, ...]:
        """Return the sorted nodes that a prefetch selects; an invalid placement selects none.

        The admission webhook computes the targets with the same `matcher` and `expand`.

        Rule: MP-PLC-05.
        """
        key = prefetch.metadata.key
        spec = prefetch.spec
        # Holds the lock throughout, so that a concurrent node change invalidates the result.
        with self._lock:
            expansion = self._expansions.get(key)
            inputs = spec.placement, spec.artifact_name
            if expansion is None or (expansion.placement, expansion.artifact_name) != inputs:
                expansion = _Expansion(*inputs, self._matcher(prefetch))
            names = expansion.names
            if names is None:
                names = expand(expansion.matches, active_nodes(self._informers.nodes.items()))
            self._expansions[key] = replace(expansion, names=names)
            return names

    def drop(self, key: Key) -> None:
        """Forget a prefetch."""
        with self._lock:
            self._expansions.pop(key, None)

    def _matcher(self, prefetch: ModelPrefetch) -> Callable[[Labels], bool]:
        informers = self._informers
        namespace = prefetch.metadata.namespace
        deployments = informers.deployments.items().items()
        in_namespace = (found for (space, _), found in deployments if space == namespace)
        kinds = {name: kind for (_, name), kind in informers.instance_types.items().items()}
        return matcher(
            prefetch.spec.placement, kinds, derive(in_namespace, prefetch.spec.artifact_name)
        )

    def _node_changed(self, _key: Key, old: NodeFacts | None, new: NodeFacts | None) -> None:
        was = _labels(old)
        now = _labels(new)
        if was == now:
            return
        changed = []
        with self._lock:
            for prefetch, expansion in self._expansions.items():
                if _matches(expansion, was) != _matches(expansion, now):
                    changed.append(prefetch)
                    self._expansions[prefetch] = replace(expansion, names=None)
        self._notify(changed)

    def _invalidate(self, namespace: str | None = None) -> None:
        """Drop cached target nodes that depend on a namespace's ModelDeployments, or drop all."""
        with self._lock:
            changed = [
                key
                for key, expansion in self._expansions.items()
                if namespace is None or (key[0] == namespace and expansion.placement == Placement())
            ]
            for key in changed:
                del self._expansions[key]
        self._notify(changed)

    def _notify(self, changed: list[Key]) -> None:
        for key in changed:
            for listener in self._listeners:
                listener(key)


def active_nodes(nodes: dict[Key, NodeFacts]) -> Nodes:
    """Return the labels of the nodes that are not terminating, by name."""
    return {name: node.labels for (_, name), node in nodes.items() if not node.terminating}


def _labels(node: NodeFacts | None) -> Labels | None:
    if node is None or node.terminating:
        return None
    return node.labels


def _matches(expansion: _Expansion, labels: Labels | None) -> bool:
    return labels is not None and expansion.matches(labels)
