"""Decides which copies of an imported model are kept, because no source could replace them.

Keeping every copy would fill each node that has ever run the model. So the nodes that imported it
keep it, and a copy from a peer is kept only while none of those is in service.
"""

from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

from gpustack_delivery.api_types.artifact import DEGRADED, ModelArtifact
from gpustack_delivery.api_types.conditions import holds


class Holder(NamedTuple):
    """A node that has a whole copy of a model."""

    imported: bool
    available: bool


def has_source(artifacts: Iterable[ModelArtifact]) -> bool:
    """Return whether a source delivers the model of some artifacts, according to its last check."""
    return any(
        one.status.is_resolved
        and not (one.status.is_fallback or holds(one.status.conditions, DEGRADED))
        for one in artifacts
    )


def keepers(holders: Mapping[str, Holder], current: Set[str]) -> set[str]:
    """Return the nodes that must keep a model, given those that keep it now."""
    if not holders:  # a node reports no models while its disk is away
        return set(current)
    importers = {node for node, holder in holders.items() if holder.imported}
    candidates = {node for node, holder in holders.items() if holder.available} or holders.keys()
    if importers & candidates:
        return importers
    return importers | {min(candidates, key=lambda node: (node not in current, node))}
