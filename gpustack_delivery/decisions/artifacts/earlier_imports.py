"""Recognizes the models that releases up to 0.6.0 had imported, and so opened to every namespace.

Those releases marked a download without a Secret in the same way, and a node passed the mark on to
its peers. A download must not turn into a grant, so the mark alone is not enough.
"""

from collections.abc import Sequence
from typing import NamedTuple

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.node_store import ByteSource


class HeldCopy(NamedTuple):
    """A node's copy of a model. `was_open` is None while that node has an earlier plugin."""

    source: ByteSource | None
    was_open: bool | None


def was_imported(copies: Sequence[HeldCopy], listed: Sequence[ModelArtifact]) -> bool:
    """Return whether a model's copies show that an earlier release had imported it.

    Args:
        listed: the artifacts for which a source has listed the model's digest, revoked ones too.
    """
    opened = {copy.source for copy in copies if copy.was_open}
    if None in opened:  # only an import has no source
        return True
    # If nothing shows a download, the peers' copies stem from an import whose node is gone.
    downloaded = any(copy.source is ByteSource.HUB for copy in copies)
    return bool(opened) and not (downloaded or any(not one.secret_name for one in listed))
