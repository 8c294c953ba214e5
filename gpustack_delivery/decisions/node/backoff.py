"""When a digest that failed may be tried again.

Each source of a digest has its own backoff, so a dead one never holds up a good one: one minute
after the first failure, doubling to one hour. An attempt that gained bytes starts the count again.
An invalid configuration and a canceled attempt do not count as failures, and the next mount starts
at once. The node's attempts record what this decides, and a plugin restart reads it back.

Rules: NS-DL-24, NS-DL-26, NS-DL-27, NS-DL-28.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.decisions.authorization import MountGrant
from gpustack_delivery.errors import FailureReason

FIRST_SECONDS: Final = 60.0
LONGEST_SECONDS: Final = 3600.0
NO_BACKOFF_REASONS: Final = frozenset({FailureReason.INVALID_REQUEST, FailureReason.CANCELED})


@dataclass(frozen=True, slots=True)
class Backoff:
    """The number of consecutive failures, and the earliest next attempt (epoch seconds)."""

    failures: int
    retry_at: float


def source_id(grant: MountGrant, *, has_token: bool) -> str:
    """Return an opaque name for where a mount's files would come from, and on whose authority.

    Artifacts that read the same commit anonymously share a source. A token is represented by its
    artifact, because the name is written to disk.
    """
    commit = "" if grant.peers_only else grant.resolved.revision
    owner = grant.artifact_uid if has_token or not commit else ""
    parts = (grant.source.hub.value, grant.source.repository, commit, owner)
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def delay_seconds(failures: int) -> float:
    """Return the backoff after the n-th consecutive failure, counted from 1."""
    # Bound the exponent first: a damaged record's count could overflow a float.
    return min(FIRST_SECONDS * 2.0 ** min(failures - 1, 16), LONGEST_SECONDS)


def backoff_after(reason: FailureReason, earlier_failures: int, now: float) -> Backoff:
    """Return the backoff after a failure at `now`."""
    if reason in NO_BACKOFF_REASONS:
        return Backoff(earlier_failures, now)
    failures = earlier_failures + 1
    return Backoff(failures, now + delay_seconds(failures))


def shortest(last: Backoff) -> Backoff:
    """Return the backoff for a token that was not tried: the first minute, as the contract asks."""
    return Backoff(1, last.retry_at - delay_seconds(last.failures) + FIRST_SECONDS)


def is_backing_off(reason: FailureReason | None, last: Backoff, now: float) -> bool:
    """Return whether a digest is still backing off.

    A retry time further ahead than its backoff is ignored: the record is damaged, or the clock was
    set back. One extra minute allows for clock corrections.
    """
    counts = reason is not None and reason not in NO_BACKOFF_REASONS
    return counts and now < last.retry_at <= now + delay_seconds(last.failures) + FIRST_SECONDS
