"""What a Pod and the node's status are told when a source does not deliver."""

from __future__ import annotations

import re
from typing import Final

from gpustack_delivery.decisions.node.access import REFUSAL
from gpustack_delivery.errors import AttemptFault, FailureReason, HubFault, ResolutionReason
from gpustack_delivery.vocabulary.sources import HubKind

# A file or folder as `ascii` writes it, perhaps cut short.
_QUOTED_NAME: Final = re.compile(r""" (['"])(?:\\.|(?!\1).)*\1?""")


class Withheld(AttemptFault):
    """Peers have the tree, but not for this artifact."""

    def __init__(self) -> None:
        super().__init__(FailureReason.ACCESS_DENIED, REFUSAL)


def with_secret_hint(fault: AttemptFault) -> AttemptFault:
    """Point out that a denied request had no credential."""
    if fault.reason is not FailureReason.ACCESS_DENIED or isinstance(fault, Withheld):
        return fault
    message = f"{fault}; no token was sent, see nodePublishSecretRef"
    return AttemptFault(fault.reason, message, detail=fault.detail)


def with_overwrite_hint(fault: AttemptFault, kind: HubKind) -> AttemptFault:
    """Say what wrong content means at a hub whose files can change under a commit."""
    if fault.reason is not FailureReason.INTEGRITY_MISMATCH or not kind.record.overwritten:
        return fault
    message = "; ".join(filter(None, (str(fault), kind.record.overwritten)))
    return AttemptFault(fault.reason, message, detail=fault.detail)


def listing_fault(fault: HubFault, summary: str) -> AttemptFault:
    """Translate a failed listing into an AttemptFault; `summary` overrides the hub's message."""
    reasons = {
        ResolutionReason.ACCESS_DENIED: FailureReason.ACCESS_DENIED,
        ResolutionReason.SOURCE_UNAVAILABLE: FailureReason.SOURCE_UNAVAILABLE,
    }
    if fault.reason is ResolutionReason.INVALID_MANIFEST:
        # Its message quotes the repository's file names, and every tenant reads a node's status.
        message = "the listing cannot be a manifest; the plugin's log says why"
        return AttemptFault(FailureReason.INTEGRITY_MISMATCH, message, detail=str(fault))
    # Any other reason means that the commit does not have the resolved files.
    reason = reasons.get(fault.reason, FailureReason.INTEGRITY_MISMATCH)
    message = summary or _QUOTED_NAME.sub(" (see the plugin's log)", str(fault))
    detail = f"{fault.with_host()} {fault.detail}".rstrip()
    return AttemptFault(reason, message, detail=detail, pause_seconds=fault.pause_seconds)
