"""Tracks prefetches that were admitted but may not be stored yet.

Two concurrent prefetches would each be validated without the other, and could exceed the budget
together. If a prefetch fits only when a recently admitted one is ignored, its review therefore
waits until that one is stored or its record expires, and then validates it again. A prefetch that
is admitted but never stored delays others, but never causes a denial.

The state is per replica, so concurrent requests to different replicas are not covered.
"""

import itertools
import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.api_types.prefetch import ModelPrefetch, PrefetchSpec
from gpustack_delivery.decisions.prefetches.budget import PrefetchDemand
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.ports import Clock

# After this long an admitted prefetch is stored, unless another webhook denied it or the client
# disconnected.
EXPIRY_SECONDS: Final = 5.0
# An expired admission still counts for lists that began earlier; no list takes this long.
_KEPT_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class CandidatePrefetch:
    """A prefetch under admission review, and what it would use of the namespace's byte quota."""

    key: Key
    spec: PrefetchSpec
    demand: PrefetchDemand


@dataclass(frozen=True, slots=True)
class EventTime:
    """A monotonic time, with a sequence number that orders moments which have the same time."""

    number: int
    at: float


@dataclass(frozen=True, slots=True)
class PrefetchListing:
    """A namespace's stored prefetches, and when the list request began."""

    prefetches: Sequence[ModelPrefetch]
    began: EventTime


@dataclass(slots=True)
class _Admission:
    """The record of an admitted prefetch.

    `until` is when the record expires. `seen` is the sequence number at which the prefetch was
    first found in a list. A list that begins after that shows its true state, so the record is
    ignored.
    """

    candidate: CandidatePrefetch
    until: float
    seen: float = math.inf


class RecentAdmissions:
    """The recently admitted prefetches; thread-safe.

    `_lock` guards the sequence numbers and the records. `try_admit` checks the budget and adds its
    record under the lock, so of two concurrent reviews the second always sees the first.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._events = itertools.count()
        self._admissions: list[_Admission] = []

    def now(self) -> EventTime:
        """Return the current time with a new sequence number."""
        with self._lock:
            return EventTime(next(self._events), self._clock.monotonic())

    def mark_stored(self, listing: PrefetchListing) -> None:
        """Mark the admitted prefetches that a list contains as stored."""
        stored = {found.metadata.key: found.spec for found in listing.prefetches}
        with self._lock:
            now = next(self._events)
            for admission in self._admissions:
                if stored.get(admission.candidate.key) == admission.candidate.spec:
                    admission.seen = min(admission.seen, now)

    def try_admit(
        self,
        candidate: CandidatePrefetch,
        began: EventTime,
        fits: Callable[[Sequence[PrefetchDemand]], bool],
        *,
        remember: bool,
    ) -> bool:
        """Return whether a prefetch fits the budget together with recently admitted ones.

        Args:
            candidate: the prefetch.
            began: when the list of the namespace's prefetches began.
            fits: checks the budget, given the demands of those admitted prefetches.
            remember: record it as admitted if it fits; False for a dry run.
        """
        namespace = candidate.key[0]
        with self._lock:
            now = self._clock.monotonic()
            self._admissions = [
                each for each in self._admissions if each.until + _KEPT_SECONDS > now
            ]
            others = [
                each.candidate.demand
                for each in self._admissions
                if each.candidate.key[0] == namespace
                and each.candidate.key != candidate.key
                and began.number < each.seen
                and began.at < each.until
            ]
            fitting = fits(others)
            if fitting and remember:
                self._admissions.append(_Admission(candidate, now + EXPIRY_SECONDS))
            return fitting
