"""Says which copies of a prefetched model have been unused for too long.

A copy *lapses* when no Pod has mounted it for `ttlAfterLastUse`. It is then unpinned and not warmed
again, even after the node has collected it, until a consumer mounts the model there or the
prefetch's spec changes. `lastUsedTime` is truncated to the hour, so one hour is added to the TTL to
keep a copy from lapsing early.
"""

from collections.abc import Iterator, Mapping

from gpustack_delivery.api_types.node_store import ModelEntry, ModelState
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.decisions.node.reporting import LAST_USED_RESOLUTION_SECONDS


def lapsed(
    prefetch: ModelPrefetch, entries: Mapping[str, ModelEntry], now: float
) -> frozenset[str]:
    """Return the nodes whose copy is past a prefetch's TTL, or was so when it was collected."""
    present = {node for node, entry in entries.items() if _lapses_in(prefetch, entry, now) == 0}
    return recorded_lapses(prefetch).difference(entries) | present


def recorded_lapses(prefetch: ModelPrefetch) -> frozenset[str]:
    """Return the nodes whose copy is past its TTL, as the status records under the current spec.

    This record keeps a copy lapsed after its node has collected it and stopped reporting it.

    Rule: MP-STA-04.
    """
    same = prefetch.status.observed_generation == prefetch.metadata.generation
    if not same or prefetch.spec.retention.ttl_seconds is None:
        return frozenset()
    return frozenset(prefetch.status.lapsed_nodes)


def lapse_waits(
    prefetch: ModelPrefetch, entries: Mapping[str, ModelEntry], now: float
) -> Iterator[float]:
    """Yield the seconds until each copy lapses that has not yet, and will if it stays unused."""
    return filter(None, (_lapses_in(prefetch, entry, now) for entry in entries.values()))


def _lapses_in(prefetch: ModelPrefetch, entry: ModelEntry, now: float) -> float | None:
    """Return the seconds until a node's copy of the model exceeds `ttlAfterLastUse`, or 0.

    The result is None if there is no TTL, or if the copy is unfinished, mounted or was never used.

    Rule: MP-PIN-03.
    """
    ttl = prefetch.spec.retention.ttl_seconds
    idle = entry.state is ModelState.READY and not entry.referenced
    if ttl is None or entry.last_used_time is None or not idle:
        return None
    return max(entry.last_used_time + LAST_USED_RESOLUTION_SECONDS + ttl - now, 0.0)
