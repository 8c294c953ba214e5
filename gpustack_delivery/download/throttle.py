"""Measures a node's requests, and keeps them to the streams and the memory that help.

`decisions.node.streams` has the rule. This module has no lock of its own: the caller holds the
scheduler's lock.
"""

import logging
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.causes import Cause
from gpustack_delivery.decisions.node import streams
from gpustack_delivery.download.plan import RunningRequest, SourceStats
from gpustack_delivery.download.responses import RetryableError
from gpustack_delivery.net.rate_limits import Exceeded

_BUSY_STATUSES: Final = frozenset({429, 503})
_BUSY_CAUSES: Final = frozenset({Cause.REFUSED, Cause.RESET, Cause.BROKEN})
_SERVING_SECONDS: Final = 1.0
"""A server counts as serving if it has not refused a request in this time, or has answered one."""
_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Open:
    """What the throttle knows of a running request, and how far it has counted it.

    Args:
        others: how many requests were open at its server when it was sent.
        is_probe: whether the server has refused a request beside that many.
        is_served: whether its answer has been counted.
    """

    download: Hashable
    others: int
    is_probe: bool
    counted_at: float
    counted_bytes: int = 0
    is_served: bool = False


@dataclass(slots=True)
class _Sums:
    """The bytes and the times of some requests in the current period."""

    size_bytes: int = 0
    open_seconds: float = 0.0
    latency_seconds: float = 0.0


@dataclass(slots=True)
class _Meter:
    """The window for the origins or for the peers, and the sums of its current period.

    The two are measured apart, because a peer's fast streams would make the origin's seem useless.

    Args:
        first_each: the streams that one server gets at first.
        streams_each: the part of the window that falls to one server.
        most_streams: the largest window so far.
        sums: by download. Those of all peers are under None.
    """

    first_each: int
    streams_each: int
    window: streams.Window
    periods_alone: int = streams.FIRST_PERIODS_ALONE
    most_streams: int = streams.FIRST_STREAMS
    began: float = inf
    servers: set[str] = field(default_factory=set)
    sums: defaultdict[Hashable, _Sums] = field(default_factory=lambda: defaultdict(_Sums))

    @property
    def size_bytes(self) -> int:
        """Return the bytes of the current period."""
        return sum(one.size_bytes for one in self.sums.values())

    def end_period(
        self, now: float, ceiling: int, piece_bytes: int, *, has_leftovers: bool, has_peers: bool
    ) -> None:
        """Move the window, unless the period is too short or has no bytes, and must go on."""
        if now - self.began < streams.PERIOD_SECONDS / 2:
            return
        seconds = now - self.began
        parts = [
            streams.Period(
                seconds, one.size_bytes, one.open_seconds, latency_seconds=one.latency_seconds
            )
            for one in self.sums.values()
        ]
        open_seconds = sum(one.open_seconds for one in self.sums.values())
        latency_seconds = sum(one.latency_seconds for one in self.sums.values())
        period = streams.Period(
            seconds, self.size_bytes, open_seconds, has_leftovers, has_peers, latency_seconds, parts
        )
        if self.size_bytes:
            self._move_window(period, ceiling, piece_bytes)
            self.began = now
            self.servers.clear()
            self.sums.clear()
        self.periods_alone = streams.periods_alone(
            self.periods_alone,
            period,
            self.window.best_speed,
            piece_bytes,
            has_grown=self.window.streams > self.most_streams,
        )
        self.most_streams = max(self.most_streams, self.window.streams)

    def _move_window(self, period: streams.Period, ceiling: int, piece_bytes: int) -> None:
        if period.has_peers:
            rate = period.size_bytes / max(period.seconds, streams.PERIOD_SECONDS)
            ceiling = min(ceiling, streams.most_in_chain(max(rate, self.window.rate), piece_bytes))
        first = min(self.first_each * len(self.servers), streams.FIRST_STREAMS)
        self.window = self.window.after(period, ceiling, first)
        self.streams_each = max(self.first_each, self.window.streams // len(self.servers))


def _new_meters() -> dict[ByteSource, _Meter]:
    first = {ByteSource.HUB: streams.FIRST_STREAMS, ByteSource.PEER: streams.FIRST_PEER_STREAMS}
    return {kind: _Meter(count, count, streams.Window(count)) for kind, count in first.items()}


@dataclass(slots=True)
class Throttle:
    """What a node has learned from its requests since it last had no download.

    Args:
        piece_bytes: the length of the shortest request.
        window: the streams and the rate of the kinds of source that are in use.
        proven_rate: the bytes per second for which the node may hold memory.
        due: when the current period ends; never, if no request has been sent in it.
        is_starting: whether the rate has risen in every period so far, and no peer was asked.
    """

    piece_bytes: int
    window: streams.Window = field(default_factory=streams.Window)
    proven_rate: float = 0.0
    due: float = inf
    is_starting: bool = True
    _open: dict[RunningRequest, _Open] = field(default_factory=dict)
    _limited: dict[Hashable, SourceStats] = field(default_factory=dict)  # origins, by download
    _served: dict[str, float] = field(default_factory=dict)  # the latest `sent_at` with an answer
    _meters: dict[ByteSource, _Meter] = field(default_factory=_new_meters)
    _has_leftovers: bool = False
    _has_peers: bool = False
    _began: float = inf
    _rate: float = 0.0  # of the last period
    _periods_anew: int = 0  # how many more periods set `proven_rate` by themselves
    _received_bytes: int = 0  # since `_began`, from all kinds of source

    @property
    def peer_streams(self) -> int:
        """Return how many streams help at one peer."""
        return self._meters[ByteSource.PEER].streams_each

    def is_better_alone(self) -> bool:
        """Return whether reading from a peer may cost the node most of its origin's streams."""
        return not self._has_peers and self._meters[ByteSource.HUB].periods_alone > 0

    def admitted(self, name: str, now: float) -> float:
        """Return the highest limit that a download has met at a source."""
        return max((limit.at(now) for _, limit in self._limits_at(name)), default=inf)

    def forget(self, download: Hashable) -> None:
        """Drop the limit of a download that has ended, and let the others earn memory anew."""
        self._limited.pop(download, None)
        self._periods_anew = 2  # the current one still has its bytes

    def begin(self, request: RunningRequest, others: int, download: Hashable = None) -> None:
        """Count a download's request from now on. `others` are already open at its server."""
        is_probe = any(others >= limit.admitted for _, limit in self._limits_at(request.server))
        self._open[request] = _Open(download, others, is_probe, request.sent_at)
        self._has_peers |= request.stats.source.kind is ByteSource.PEER
        self.is_starting &= not self._has_peers
        meter = self._meters[request.stats.source.kind]
        if meter.began == inf:
            meter.began = request.sent_at
            meter.sums.clear()
        if self.due == inf:
            self._began = request.sent_at
            self.due = request.sent_at + streams.PERIOD_SECONDS

    def end(self, request: RunningRequest, failure: Exception | None, now: float) -> bool:
        """Count a request's end, and return whether it failed only for being one too many."""
        self._count(request, now)
        state = self._open.pop(request)
        if isinstance(failure, RetryableError) and _is_refusal(request, failure):
            return self._refused(request, state, failure, now)
        return False

    def measure(self, now: float, ceiling: int, stored_bytes: int) -> None:
        """End the current period, in which `stored_bytes` were written and hashed."""
        for request in self._open:
            self._count(request, now)
        received, stored = (
            size / (now - self._began) for size in (self._received_bytes, stored_bytes)
        )
        before = 0.0 if self._periods_anew else self.proven_rate
        self._periods_anew = max(0, self._periods_anew - 1)
        self.proven_rate = streams.proven_rate(before, received, stored)
        self.is_starting &= streams.is_still_starting(self._rate, received)
        self._began, self._received_bytes, self._rate = now, 0, received
        busy = {request.stats.source.kind for request in self._open}
        windows = []
        for kind, meter in self._meters.items():
            is_in_use = kind in busy or meter.size_bytes
            meter.end_period(
                now,
                ceiling,
                self.piece_bytes,
                has_leftovers=self._has_leftovers,
                has_peers=self._has_peers,
            )
            if is_in_use:
                windows.append(meter.window)
            if not (kind in busy or meter.size_bytes):
                meter.began = inf
        if windows:
            most = max(streams.FIRST_STREAMS, *(window.streams for window in windows))
            self.window = streams.Window(most, rate=sum(window.rate for window in windows))
        self._has_leftovers = len(self._open) > self.window.streams
        self._withdraw_leftovers(now)
        self._withdraw_ignored(now)
        self.due = inf
        if self._open:
            latencies = defaultdict[Hashable, float](float)
            for request, state in self._open.items():
                if latency := request.stats.latency_seconds:
                    latencies[state.download] = max(latencies[state.download], latency)
            # A model that its source delays must not slow the growth of the others.
            latency = min(latencies.values(), default=0.0)
            self.due = now + streams.period_seconds(latency, received, is_starting=self.is_starting)

    def _count(self, request: RunningRequest, now: float) -> None:
        state = self._open[request]
        read_bytes = request.read_bytes
        kind, name = request.stats.source.kind, request.stats.source.name
        meter = self._meters[kind]
        meter.servers.add(name)
        sums = meter.sums[state.download if kind is ByteSource.HUB else None]
        sums.size_bytes += read_bytes - state.counted_bytes
        sums.open_seconds += now - state.counted_at
        earliest_answer = request.sent_at + request.stats.least_latency_seconds
        sums.latency_seconds += max(0.0, min(now, earliest_answer) - state.counted_at)
        self._received_bytes += read_bytes - state.counted_bytes
        state.counted_bytes = read_bytes
        state.counted_at = now
        if request.answered and not state.is_served:
            state.is_served = True
            self._served[name] = max(self._served.get(name, -inf), request.sent_at)
            # Every download may open as many requests as the server has admitted with this one.
            for stats, limit in self._limits_at(name):
                if limit.since <= request.sent_at:
                    # Some of those that were open when it was sent were refused, or still wait.
                    answered = sum(one.answered for one in self._open if one.server == name)
                    stats.limit = limit.raised(min(state.others + 1, answered), now)

    def _limits_at(self, name: str) -> list[tuple[SourceStats, streams.ServerLimit]]:
        limited = self._limited.values()
        return [(one, one.limit) for one in limited if one.limit and one.source.name == name]

    def _refused(
        self, request: RunningRequest, state: _Open, failure: RetryableError, now: float
    ) -> bool:
        others = [other for other in self._open if other.server == request.server]
        lately = request.sent_at - _SERVING_SECONDS
        accepted = any(other.answered or other.sent_at < lately for other in others)
        _count_refusal(request, state)
        refusal = streams.Refusal(
            count=request.plan.refusals[request.position],
            others=len(others),
            serving=accepted or self._served.get(request.server, -inf) > lately,
            pause_seconds=failure.retry_after_seconds,
            is_declared=failure.limit is Exceeded.OPEN_REQUESTS,
            is_probe=state.is_probe,
            foreign=sum(self._open[other].download is not state.download for other in others),
        )
        limit = refusal.lowered(request.stats.limit, now)
        self._limit(state.download, request.stats, limit, str(failure))
        return refusal.is_surplus

    def _withdraw_leftovers(self, now: float) -> None:
        """Abort the surplus of slow read-ahead when the node returns to its first streams.

        No request starts while too many are open, not even the one that the hash is waiting for.
        The node's peers would get nothing until most of the others had ended.
        """
        is_slow = self.window.rate < len(self._open) * self.piece_bytes
        if not (is_slow and self.window.streams == streams.FIRST_STREAMS):
            return
        running = [one for one in self._open if not one.wanted.open_request.aborted]
        slow = [one for one in running if not _is_held_back(one, now)]
        if len(slow) <= len(running) / 2:  # Those are probably too new to have been held back.
            return
        ahead = [one for one in reversed(slow) if one.reads_ahead]
        for request in ahead[: max(len(running) - self.window.streams, 0)]:
            request.take_back()

    def _withdraw_ignored(self, now: float) -> None:
        """Abort the requests that a server leaves waiting while it serves later ones.

        A server that accepts only so many connections queues the others behind our own, which stay
        open. Their ranges would block the hash until the timeout.
        """
        ignored = defaultdict(list)
        for request, state in self._open.items():
            overtaken = self._served.get(request.server, -inf) > request.sent_at
            if not (overtaken and _awaits_origin(request)):
                continue
            count = request.plan.refusals[request.position]
            latency = request.stats.latency_seconds
            if streams.is_ignored(now - request.sent_at, latency, state.others, count):
                _count_refusal(request, state)
                request.take_back()
                ignored[state.download, request.stats].append(state.others)
        for (download, stats), others in ignored.items():
            limit = streams.after_ignored(others, stats.limit, now)
            self._limit(download, stats, limit, "connections that wait for an answer")

    def _limit(
        self, download: Hashable, stats: SourceStats, limit: streams.ServerLimit | None, why: str
    ) -> None:
        if limit and not stats.limit:
            _log.info("using fewer streams at a busy source: host=%s: %s", stats.source.name, why)
        stats.limit = limit
        self._limited[download] = stats


def _count_refusal(request: RunningRequest, state: _Open) -> None:
    """Count a refused or ignored request against its range, and perhaps against its source."""
    request.plan.refusals[request.position] += 1
    request.stats.is_full |= state.is_probe and request.plan.ranged


def _is_held_back(request: RunningRequest, now: float) -> bool:
    """Return whether a request has mostly waited for this node, and not for its source.

    Bytes that the bandwidth limit or the disk holds back have already filled the socket's buffers.
    After an abort, the source would have to send them again.
    """
    return request.held_seconds(now) > (now - request.sent_at) / 2


def _awaits_origin(request: RunningRequest) -> bool:
    """Return whether the origin has yet to answer. A busy peer queues requests by design."""
    waits = not (request.answered or request.wanted.open_request.aborted)
    return waits and request.stats.source.kind is ByteSource.HUB


def _is_refusal(request: RunningRequest, failure: RetryableError) -> bool:
    """Return whether an origin has turned a request away, perhaps because too many were open."""
    is_busy = failure.status in _BUSY_STATUSES or failure.cause in _BUSY_CAUSES
    return is_busy and failure.limit is not Exceeded.RATE and _awaits_origin(request)
