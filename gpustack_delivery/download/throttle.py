"""Measures a node's requests, and keeps them to the streams and the memory that help.

`decisions.node.streams` has the rule. This module has no lock of its own: the caller holds the
scheduler's lock.
"""

import logging
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field, replace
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
        answered: how many of those had been answered.
    """

    download: Hashable
    others: int
    answered: int
    counted_at: float
    counted_bytes: int = 0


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
        served: what each server has served lately, by its name.
    """

    piece_bytes: int
    window: streams.Window = field(default_factory=streams.Window)
    proven_rate: float = 0.0
    due: float = inf
    is_starting: bool = True
    _open: dict[RunningRequest, _Open] = field(default_factory=dict)
    served: dict[str, streams.Served] = field(default_factory=dict)
    _limits: dict[str, streams.ServerLimit] = field(default_factory=dict)  # the latest, by server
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
        """Return the limit that a download has last met at a source."""
        return self._limits[name].at(now, self.served.get(name)) if name in self._limits else inf

    def forget_rate(self) -> None:
        """Let the downloads earn their memory anew, because one of them has ended."""
        self._periods_anew = 2  # the current one still has its bytes

    def end_rest(self) -> None:
        """Try more streams for a new download, as only the others have shown them to be useless."""
        hub = self._meters[ByteSource.HUB]
        hub.window = replace(hub.window, in_vain=0, rest_seconds=0.0)

    def begin(self, request: RunningRequest, download: Hashable = None) -> None:
        """Count a download's request from now on."""
        others = [one.answered for one in self._open_at(request.server)]
        self._open[request] = _Open(download, len(others), sum(others), request.sent_at)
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
        if request.answered:
            request.stats.is_full |= request.plan.refusals[request.wanted.start] > 1
            if request.sent_at > self._served_at(name):
                self.served[name] = streams.Served(request.sent_at, state.answered + 1)

    def _open_at(self, name: str) -> list[RunningRequest]:
        return [one for one in self._open if one.server == name]

    def _served_at(self, name: str) -> float:
        return self.served.get(name, streams.Served()).sent_at

    def _refused(
        self, request: RunningRequest, state: _Open, failure: RetryableError, now: float
    ) -> bool:
        """Lower the download's limit, and return whether the range only waits for a free stream.

        One refusal is often an accident, unless it asks for a pause. A second lowers the limit, and
        the range then takes the place of a request that ends. A pause is skipped in this way only
        if the node's own requests have probably caused it. Any further refusal is about the range,
        unless fewer requests have been seen to help, or other downloads may have filled the server.
        """
        name, refusals = request.server, request.plan.refusals
        pause = failure.retry_after_seconds
        count = refusals[request.position] = max(refusals[request.position], bool(pause)) + 1
        others = self._open_at(name)
        if failure.limit is Exceeded.OPEN_REQUESTS and (others or count <= 2):
            self._lower(request, max(1, len(others)), 0.0, now, str(failure))
            return True
        lately = request.sent_at - _SERVING_SECONDS
        accepted = any(one.answered or one.sent_at < lately for one in others)
        if not (accepted or self._served_at(name) > lately):
            return False  # The server is down rather than full.
        known = self._limits.get(name)
        is_many = state.others >= min(known.admitted if known else inf, streams.FIRST_STREAMS)
        is_about_range = not request.stats.is_full and all(
            one.stats is request.stats for one in others
        )
        if others and (count == 2 or (count > 2 and not is_about_range)):
            self._lower(request, len(others), pause, now, str(failure))
        return count <= 2 and (is_many or not pause)

    def _lower(
        self, request: RunningRequest, others: int, pause: float, now: float, why: str
    ) -> None:
        stats = request.stats
        if not stats.limit:
            _log.info("using fewer streams at a busy source: host=%s: %s", request.server, why)
        stats.limit = streams.lowered(stats.limit, others, pause, request.sent_at, now)
        self._limits[request.server] = stats.limit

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
        ignored = defaultdict[SourceStats, list[RunningRequest]](list)
        for request, state in self._open.items():
            overtaken = self._served_at(request.server) > request.sent_at
            if not (overtaken and _awaits_origin(request)):
                continue
            count = request.plan.refusals[request.position]
            latency = request.stats.latency_seconds
            if streams.is_ignored(now - request.sent_at, latency, state.others, count):
                request.plan.refusals[request.position] += 1
                request.take_back()
                ignored[request.stats].append(request)
        for stats, requests in ignored.items():
            request = min(requests, key=lambda one: self._open[one].others)
            state = self._open[request]
            if streams.is_about_number(len(requests), state.others, stats.limit):
                # Some of the unanswered ones beside it were about to be served, and some ignored.
                admitted = max(streams.FIRST_STREAMS, (state.others + state.answered) // 2)
                why = "connections that wait for an answer"
                self._lower(request, admitted, streams.IGNORED_SECONDS, now, why)
            else:
                stats.limit = None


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
