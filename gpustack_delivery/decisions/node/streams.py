"""Decides how many of its streams a node uses, and how much memory they get.

The configured concurrency is a ceiling. Below it, a node uses what has been shown to work:

- `Window`: twice the streams that would carry the present rate, if each ran at its best speed.
  While a source limits each connection, the streams keep their speed, and their number doubles.
  Once the link, the disk or the CPU is full, more streams only divide the rate, and it stays.
  If the first streams were enough, the node returns to them for a while. Among peers, it also
  returns to them if its streams crowd each other on a slow link, to check that it needs more.
- `most_in_chain`: among peers, no more streams than each deliver a piece in ten seconds.
- `periods_alone`: a node that would lose most of its streams to that keeps the origin to itself.
- `ServerLimit`: a download adds no request to those that a server was serving when it refused or
  ignored one of its own. A refusal may be about one model, so it binds no other download.
- `memory_bytes`: memory for a second of the `proven_rate`, beyond what a modest node needs.

Nothing here locks, waits or reads a clock. `download.throttle` measures, and applies the results.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Final, NamedTuple

FIRST_STREAMS: Final = 8
"""A node begins with the contract's default, and goes below it only at a server that refuses."""
FIRST_PEER_STREAMS: Final = 4
"""One peer gets fewer at first, since bytes that are read ahead are late at every later node."""
PERIOD_SECONDS: Final = 0.5
"""The usual time over which a rate is measured."""
FIRST_PERIODS_ALONE: Final = 8
"""The time in which a window grows from the first streams to the chart's 64, with some slack."""
MODEST_BYTES_PER_SECOND: Final = 500e6
MODEST_MEMORY_BYTES: Final = 192 << 20
"""The memory for downloads up to the modest rate. The chart's memory request covers it."""

_STARTING_PERIOD_SECONDS: Final = 0.3
_PERIOD_LATENCIES: Final = 2
_LONGEST_PERIOD_SECONDS: Final = 5.0
"""A period outlasts a distant source's wait for the first byte, but not a mirror's long fetch."""
_SHORTEST_SECONDS: Final = 1e-3
_RISING: Final = 1.25
"""A speed that grows by this factor in a period is still in TCP's slow start, or in ours."""
_GAIN: Final = 1.15
_PERIODS_IN_VAIN: Final = 4
_REST_SECONDS: Final = 20.0
"""Useless streams only read ahead, which keeps bytes from peers, so they are tried seldom."""
_CROWDED_PART: Final = 2 / 3
_CROWDED_BYTES_PER_SECOND: Final = 1e6
"""Streams crowd each other if each gets less than that part of its best speed, and less than this.

Even the shortest request then takes over a second, so much is read ahead and is late for peers.
"""
_PIECE_SECONDS: Final = 10.0
"""Peers wait this long for the next piece. With less, a slow source would get too few streams."""
_MARGIN: Final = 1.25
"""`most_in_chain` hardly lets streams grow unless a piece takes less time by this factor."""
_MANY_STREAMS: Final = 33
"""Just more than the first streams of the four nodes that can share a download."""
_LONGEST_PERIODS_ALONE: Final = 120
"""About a minute, so that a slow spell of the origin does not cost a node its streams."""
_GROWING_PERIODS_ALONE: Final = 2
"""A window of slow streams that still grows may turn out to need many."""
_KEPT: Final = 0.75
"""The part of the window that outlasts one bad period, as when the disk pauses."""
_RATE_SECONDS: Final = 2.0
"""A window's rate is averaged over this time."""
_MOST_LATENCY: Final = 0.75
"""At most this part of a request counts as latency: a tiny body says nothing about the speed."""
IGNORED_SECONDS: Final = 2.0
_IGNORED_LATENCIES: Final = 10
"""A new connection and a redirect take several round trips."""
_BURST_SECONDS: Final = 1.0
"""Refusals within this time are of requests that were sent together."""
_FIRST_PROBE_SECONDS: Final = 2.0
_LAST_PROBE_SECONDS: Final = 60.0
_PROBE_PAUSES: Final = 10
"""Once a limit has cost two pauses, the next is risked only after this many times their length."""


@dataclass(frozen=True, slots=True)
class Period:
    """Seconds in which a node received bytes, with the sum of the times that requests were open.

    Args:
        has_leftovers: whether it began with more open requests than the window now allows.
        has_peers: whether the node has read from a peer since it last had no download.
        latency_seconds: the part of `open_seconds` in which no response could have begun yet.
        parts: the same period for each download, if there are several.
    """

    seconds: float
    size_bytes: int
    open_seconds: float
    has_leftovers: bool = False
    has_peers: bool = False
    latency_seconds: float = 0.0
    parts: Sequence[Period] = ()

    @property
    def speed(self) -> float:
        """Return the bytes per second of one response.

        It leaves out the source's latency. More streams share the memory, so their requests are
        shorter and spend more time on it, which would otherwise look like a full link. So would a
        model that its source delays or ignores, and each download therefore counts by its bytes.
        """
        if self.parts:
            return sum(part.speed * part.size_bytes for part in self.parts) / self.size_bytes
        latency_seconds = min(self.latency_seconds, _MOST_LATENCY * self.open_seconds)
        return self.size_bytes / max(self.open_seconds - latency_seconds, _SHORTEST_SECONDS)


@dataclass(frozen=True, slots=True)
class Window:
    """How many streams a node uses, and the measurements that led to that number.

    Args:
        best_speed: the bytes per second of one response, while the others did not slow it down.
        rate: the recent bytes per second of all streams together.
        in_vain: for how many periods in a row the streams beyond the first have added nothing,
            or have crowded each other.
        rest_seconds: for how much longer the node keeps to its first streams because of that.
    """

    streams: int = FIRST_STREAMS
    best_speed: float = 0.0
    rate: float = 0.0
    in_vain: int = 0
    rest_seconds: float = 0.0

    def after(self, period: Period, ceiling: int, first: int = FIRST_STREAMS) -> Window:
        """Return the window for the next period, which has at least the `first` streams.

        The best speed is measured anew whenever the window is at its smallest. A window that has
        shrunk because the source became slower for each connection can therefore grow again.

        A best speed that was measured while something else used the link is too low. Every later
        rate then seems to be the merit of more streams, and only a new measurement can correct it.
        """
        rate = period.size_bytes / period.seconds
        average = self.rate + (rate - self.rate) * min(1.0, period.seconds / _RATE_SECONDS)
        speed = period.speed
        # A burst on the few streams of one download would make all streams seem slow for long.
        best_speed = max(self.best_speed, min(speed, replace(period, parts=()).speed))
        used = period.open_seconds / period.seconds
        needed = used * min(speed, best_speed) / best_speed
        # Streams that a refusal or a lack of memory has kept idle have not been tried.
        is_tried = period.has_peers or used >= _GAIN * first
        # A larger window is still shrinking, and its best speed may be out of date.
        adds_nothing = is_tried and max(needed, self.streams / 2) < _GAIN * first
        is_crowded = speed < min(_CROWDED_PART * best_speed, _CROWDED_BYTES_PER_SECOND)
        in_vain = 0
        if self.streams <= first:
            best_speed = speed
            # A rest ends early if the rate doubles, because what held it down may be gone.
            # A smaller rise also follows every hiccup.
            rests = self.rest_seconds > period.seconds and rate < 2 * self.rate
            if rests:
                return Window(first, speed, average, 0, self.rest_seconds - period.seconds)
            if period.has_leftovers or speed > _RISING * self.best_speed:
                return Window(first, speed, average)
        elif adds_nothing or (is_crowded and period.has_peers):
            in_vain = self.in_vain + 1
        if in_vain >= _PERIODS_IN_VAIN:
            return Window(first, speed, average, 0, _REST_SECONDS if adds_nothing else 0.0)
        streams = round(max(2 * needed, _KEPT * self.streams))
        return Window(max(first, min(streams, ceiling)), best_speed, average, in_vain)


def is_still_starting(before: float, rate: float) -> bool:
    """Return whether a node's start goes on, after two periods with these bytes per second.

    Its streams and memory then change with every period, so periods and requests are kept short.
    """
    return rate >= _GAIN * before


def period_seconds(latency_seconds: float, rate: float, *, is_starting: bool) -> float:
    """Return the length of the next period. Only a high rate can be measured in a short one."""
    is_short = is_starting and rate > MODEST_BYTES_PER_SECOND / 4
    least = _STARTING_PERIOD_SECONDS if is_short else PERIOD_SECONDS
    return max(least, min(_PERIOD_LATENCIES * latency_seconds, _LONGEST_PERIOD_SECONDS))


def most_in_chain(rate: float, piece_bytes: int) -> int:
    """Return the most streams for a node that downloads with peers, at a rate in bytes per second.

    Nodes that share a full link to the origin each gain from more streams, at the others' cost. No
    node can tell that from a limit on each connection, so all would go on to the ceiling. The link
    then carries bytes that are read ahead, the chain stands still, and more nodes join the race.
    """
    return int(rate * _PIECE_SECONDS / piece_bytes)


def periods_alone(
    left: int, period: Period, best_speed: float, piece_bytes: int, *, has_grown: bool
) -> int:
    """Return for how many more periods a node keeps the origin to itself, and wants no helpers.

    A node that needs many slow streams would lose most of them to `most_in_chain` as soon as it
    read from a helper, and helpers could not make up for that. There is no way back, so it takes
    several fast periods to end this, or a long time in which fewer streams would have done.

    Args:
        left: the result for the period before.
        period: it may have no bytes, since a node has no streams to lose at a silent origin.
        has_grown: whether the period has made the window larger than ever.
    """
    if period.size_bytes > period.open_seconds * _MARGIN * piece_bytes / _PIECE_SECONDS:
        return left // 2 if left > FIRST_PERIODS_ALONE // 2 else 0
    if period.size_bytes > _MANY_STREAMS * best_speed * period.seconds:
        return _LONGEST_PERIODS_ALONE
    return max(left - 1, _GROWING_PERIODS_ALONE if has_grown else 0)


class Served(NamedTuple):
    """When a server's latest request with an answer was sent, and how many it was then serving."""

    sent_at: float = -inf
    requests: int = 0


@dataclass(frozen=True, slots=True)
class ServerLimit:
    """How many requests may be open at a server before a download that it has refused must wait.

    The limit rises again, because the server may only have been busy. As in TCP's CUBIC, it rises
    with the third power of the time: slowly near the number that was refused, and then quickly.

    Args:
        admitted: the limit until the time `since`.
        probe_seconds: the time after which it has risen by one.
    """

    admitted: int
    since: float
    probe_seconds: float

    def at(self, now: float, served: Served | None = None) -> int:
        """Return the limit at a time. It is at least what the server has served since it was set.

        The downloads at a full server thus have the same limit.
        """
        risen = self.admitted + int((max(0.0, now - self.since) / self.probe_seconds) ** 3)
        return max(risen, served.requests) if served and served.sent_at >= self.since else risen


def lowered(
    limit: ServerLimit | None, others: int, pause: float, sent_at: float, now: float
) -> ServerLimit:
    """Return a download's limit after a refusal beside so many others, which cost a pause or 0."""
    probe_seconds = _FIRST_PROBE_SECONDS
    if limit and sent_at < limit.since + _BURST_SECONDS:
        others, probe_seconds = min(others, limit.admitted), limit.probe_seconds
    elif limit and limit.admitted <= others <= 2 * limit.admitted:
        # A real limit is met at the same number again, whereas accidents happen at any.
        doubled = min(2 * limit.probe_seconds, _LAST_PROBE_SECONDS)
        probe_seconds = max(doubled, _PROBE_PAUSES * min(pause, _LAST_PROBE_SECONDS))
    return ServerLimit(others, now, probe_seconds)


def is_ignored(waited_seconds: float, latency_seconds: float, others: int, count: int) -> bool:
    """Return whether an unanswered request counts as refused, given that later ones were served.

    That can happen only twice to a range, and never to the streams that a node begins with, because
    a mirror may also need a long time to fetch a file.

    Args:
        others: how many requests were open at the server when this one was sent.
        count: how often the range has been refused before.
    """
    limit_seconds = max(IGNORED_SECONDS, _IGNORED_LATENCIES * latency_seconds)
    return others >= FIRST_STREAMS and count < 2 and waited_seconds > limit_seconds


def is_about_number(ignored: int, others: int, limit: ServerLimit | None) -> bool:
    """Return whether ignored requests, each sent beside at least so many `others`, show a limit.

    A single one is probably an accident. If they were within the limit, that has not helped.
    """
    return others >= limit.admitted if limit else ignored > 1


def proven_rate(before: float, received: float, stored: float) -> float:
    """Return the rate that earns a node memory, after a period with two rates in bytes per second.

    A burst into empty buffers is only received, and one out of full buffers is only stored. What
    is both counts at once, because the rate from a distant source cannot rise without more memory.

    It does not fall with the rate, or a model that stalls would shrink the others' shares.
    """
    return max(before, min(received, stored))


def memory_bytes(rate: float, buffer_pieces: int) -> int:
    """Return the memory that a node's downloads may hold at a rate, in bytes per second.

    Args:
        buffer_pieces: how many times as large as by default the administrator has made the buffers.
    """
    return MODEST_MEMORY_BYTES * buffer_pieces + int(max(0.0, rate - MODEST_BYTES_PER_SECOND))
