"""What a Pod and the node's status are told when a source does not deliver."""

from __future__ import annotations

from typing import Final

from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.causes import Cause
from gpustack_delivery.decisions.node.access import REFUSAL
from gpustack_delivery.download.responses import with_route
from gpustack_delivery.errors import (
    AttemptError,
    FailureReason,
    NotReadyError,
    ResolutionReason,
    SourceError,
)

SOURCE_FAILURES: Final = frozenset(
    {
        FailureReason.ACCESS_DENIED,
        FailureReason.SOURCE_UNAVAILABLE,
        FailureReason.INTEGRITY_MISMATCH,
    }
)
"""Failures that a wrong endpoint, proxy or CA can cause."""


class WithheldError(AttemptError):
    """Peers have the model's files, but this artifact's namespace is not allowed to get them."""

    def __init__(self) -> None:
        super().__init__(FailureReason.ACCESS_DENIED, REFUSAL)


class BackingOffError(NotReadyError):
    """A source has failed recently, and is not tried again yet.

    `for_owner` holds the details that only the Pods which use this source may be told, if any.
    """

    def __init__(self, message: str, for_owner: str | None) -> None:
        super().__init__(message)
        self.for_owner = for_owner


def details_for_owner(fault: AttemptError) -> str | None:
    """Return the details that a failure's public message omits, such as the file, or None."""
    if not fault.path:
        return fault.for_owner or None
    words = f"the file {fault.path!a:.200} failed: {fault}"
    if fault.reason is FailureReason.INTEGRITY_MISMATCH:
        words += (
            "; have it repaired at the source or, only if the model works without it, leave it "
            "out with ignorePatterns in a new artifact, which has another digest"
        )
    return words


def with_secret_hint(fault: AttemptError) -> AttemptError:
    """Return the fault; if the source denied access, add a hint that no token was sent."""
    if fault.reason is not FailureReason.ACCESS_DENIED or isinstance(fault, WithheldError):
        return fault
    if fault.cause is Cause.WEB_PAGE:  # a token would not get past a web filter
        return fault
    return fault.reword(f"{fault}; no token was sent, see nodePublishSecretRef")


def with_overwrite_hint(fault: AttemptError, kind: SourceKind) -> AttemptError:
    """Explain an integrity failure at a source whose files can be overwritten, such as S3."""
    if fault.reason is not FailureReason.INTEGRITY_MISMATCH or not kind.record.overwritten:
        return fault
    if not str(fault):
        return fault.reword(kind.record.overwritten)
    return fault.reword(f"{fault}; {kind.record.overwritten}")


def listing_fault(fault: SourceError, summary: str) -> AttemptError:
    """Convert a source's failure to list files into an AttemptError; `summary` replaces its text.

    Rules: NS-FR-02, NS-FR-03.
    """
    reasons = {
        ResolutionReason.ACCESS_DENIED: FailureReason.ACCESS_DENIED,
        ResolutionReason.SOURCE_UNAVAILABLE: FailureReason.SOURCE_UNAVAILABLE,
    }
    # Any other reason means that the commit does not have the resolved files.
    reason = reasons.get(fault.reason, FailureReason.INTEGRITY_MISMATCH)
    invalid = fault.reason is ResolutionReason.INVALID_MANIFEST
    what = "cannot be a manifest" if invalid else "failed"
    message = summary or fault.public or f"the listing {what}; the plugin's log says why"
    message = with_route(message, fault.route)
    detail = f"{fault.with_host()} {fault.detail}".rstrip()
    failure = AttemptError(reason, message, detail=detail, pause_seconds=fault.pause_seconds)
    if summary:
        return failure
    if fault.public != str(fault):
        failure.for_owner = fault.with_host()
    return failure.because(fault.cause)
