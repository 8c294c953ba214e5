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


def was_imported(copies: Sequence[HeldCopy], listed: Sequence[ModelArtifact]) -> bool | None:
    """Return whether an earlier release had imported a model, or None if that is not yet known.

    A node lists no copies while its disk is away, so their absence decides nothing.

    Args:
        listed: the artifacts for which a source has listed the model's digest, revoked ones too.
    """
    downloaded = any(copy.source is ByteSource.HUB for copy in copies)
    public = any(not one.secret_name for one in listed)
    # Only an import has no source. If nothing shows a download, the peers' copies stem from an
    # import whose node is gone.
    marks = {copy.was_open for copy in copies if copy.source is None or not (downloaded or public)}
    if True in marks:
        return True
    return None if None in marks or not copies else False
