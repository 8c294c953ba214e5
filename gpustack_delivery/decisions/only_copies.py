"""Decides which copies of an imported model are kept, because no source could replace them.

Keeping every copy would fill each node that has ever run the model. So the nodes that imported it
keep it, and a copy from a peer is kept only while none of those is in service.
"""

from collections.abc import Mapping, Sequence, Set
from math import inf
from typing import NamedTuple

from gpustack_delivery.api_types.artifact import DEGRADED, ModelArtifact
from gpustack_delivery.api_types.conditions import holds
from gpustack_delivery.decisions.entitlement import is_withheld


class Holder(NamedTuple):
    """A node that has a whole copy of a model."""

    imported: bool
    available: bool


def has_source(artifacts: Sequence[ModelArtifact], imported_at: float) -> bool:
    """Return whether the users of an imported model could download it again.

    A check from before the import does not count, since an outage may be why it was imported. And
    an artifact that has only the digest cannot use another's source.

    Args:
        artifacts: those that name the model.
    """
    statuses = [one.status for one in artifacts if one.status.is_resolved]
    if any(status.is_fallback and not is_withheld(status) for status in statuses):
        return False
    healthy = (status for status in statuses if not holds(status.conditions, DEGRADED))
    return any((status.last_validated_time or -inf) >= imported_at for status in healthy)


def keepers(holders: Mapping[str, Holder], current: Set[str]) -> set[str]:
    """Return the nodes that must keep a model, given those that keep it now."""
    if not holders:  # a node reports no models while its disk is away
        return set(current)
    importers = {node for node, holder in holders.items() if holder.imported}
    candidates = {node for node, holder in holders.items() if holder.available} or holders.keys()
    if importers & candidates:
        return importers
    return importers | {min(candidates, key=lambda node: (node not in current, node))}
