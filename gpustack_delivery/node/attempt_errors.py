"""What a Pod and the node's status are told when a source does not deliver."""

from typing import Final

from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.causes import Cause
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


class BackingOffError(NotReadyError):
    """A source has failed recently, and is not tried again yet.

    `for_owner` holds the details that only the Pods which use this source may be told, if any.
    """

    def __init__(self, message: str, for_owner: str | None) -> None:
        super().__init__(message)
        self.for_owner = for_owner


def details_for_owner(error: AttemptError) -> str | None:
    """Return the details that a failure's public message omits, such as the file, or None."""
    if not error.path:
        return error.for_owner or None
    words = f"the file {error.path!a:.200} failed: {error}"
    if error.reason is FailureReason.INTEGRITY_MISMATCH:
        words += (
            "; have it repaired at the source or, only if the model works without it, leave it "
            "out with ignorePatterns in a new artifact, which has another digest"
        )
    return words


def with_secret_hint(error: AttemptError) -> AttemptError:
    """Return the error; if the source denied access, add a hint that no token was sent."""
    if error.reason is not FailureReason.ACCESS_DENIED:
        return error
    if error.cause is Cause.WEB_PAGE:  # a token would not get past a web filter
        return error
    return error.reword(f"{error}; no token was sent, see secretRef and nodePublishSecretRef")


def with_overwrite_hint(error: AttemptError, kind: SourceKind) -> AttemptError:
    """Explain an integrity failure at a source whose files can be overwritten, such as S3."""
    if error.reason is not FailureReason.INTEGRITY_MISMATCH or not kind.record.overwritten:
        return error
    if not str(error):
        return error.reword(kind.record.overwritten)
    return error.reword(f"{error}; {kind.record.overwritten}")


def listing_error(error: SourceError, summary: str) -> AttemptError:
    """Convert a source's failure to list files into an AttemptError; `summary` replaces its text.

    Rules: NS-FR-02, NS-FR-03.
    """
    reasons = {
        ResolutionReason.ACCESS_DENIED: FailureReason.ACCESS_DENIED,
        ResolutionReason.SOURCE_UNAVAILABLE: FailureReason.SOURCE_UNAVAILABLE,
    }
    # Any other reason means that the commit does not have the resolved files.
    reason = reasons.get(error.reason, FailureReason.INTEGRITY_MISMATCH)
    invalid = error.reason is ResolutionReason.INVALID_MANIFEST
    what = "cannot be a manifest" if invalid else "failed"
    message = summary or error.public or f"the listing {what}; the plugin's log says why"
    message = with_route(message, error.route)
    detail = f"{error.with_host()} {error.detail}".rstrip()
    failure = AttemptError(reason, message, detail=detail)
    if summary:
        return failure
    if error.public != str(error):
        failure.for_owner = error.with_host()
    return failure.because(error.cause)
