"""Tracks servers' rate limits, so that no request is sent while one is exhausted.

Hugging Face counts requests in five-minute windows and reports the remainder and the reset time in
`RateLimit`; other servers send older forms of it, or `Retry-After`. All clients of a process share
this state, because servers count by credential or by address.
"""

import re
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC
from email.utils import parsedate_to_datetime
from enum import Enum, auto
from math import inf
from typing import Final
from urllib.parse import urlsplit

from gpustack_delivery.net.signing import Credential, signer_of
from gpustack_delivery.ports import Clock

MAX_PAUSE_SECONDS: Final = 3600.0
"""The cap on the pause that a server can ask for."""

_LIMITING: Final = re.compile("RateLimit|Retry-After", re.IGNORECASE)
_PARAMETER: Final = re.compile(r"\b(r|t|remaining|reset)\s*=\s*(\d{1,12})\b")
_SECONDS: Final = re.compile(r'[\s"]*(\d{1,20}(?:\.\d+)?)\s*s?[\s"]*(?:,.*)?')
_EPOCH: Final = 10**9  # a larger reset value is a Unix time, not a duration
_TOO_MANY_REQUESTS: Final = 429
_QUOTA: Final = re.compile(r"(?:^|\b(?:q|limit)\s*=)\s*(\d{1,12})\b")
_QUOTA_HEADERS: Final = ("RateLimit-Policy", "RateLimit", "RateLimit-Limit", "X-RateLimit-Limit")

type _Bucket = tuple[str, bool, int]


@dataclass(slots=True)
class Reserve:
    """The share of each rate limit that one operation leaves to others.

    Attributes:
        wait_seconds: the time until a limit resets, if the operation was held back for the reserve.
        begun: the limits under which it has sent a request.
    """

    share: float
    wait_seconds: float = 0.0
    begun: set[_Bucket] = field(default_factory=set)


_reserve: Final = ContextVar[Reserve | None]("reserve", default=None)


@contextmanager
def leaving_a_reserve(*, urgent: bool = False) -> Iterator[Reserve]:
    """Begin no operation on this thread while only a quarter of a rate limit is left.

    That is for `urgent` work, such as a new artifact, which in turn leaves a tenth to the nodes
    that share the worker's address or token. An operation that has begun may finish, or one of
    many requests might never do so.
    """
    reserve = Reserve(0.1 if urgent else 0.25)
    with _reserve.set(reserve):
        yield reserve


@dataclass(frozen=True, slots=True)
class _Window:
    """What a server last said of a limit. Unless it states `limit`, that is the most ever left."""

    limit: float = 0.0
    remaining: float = 0.0
    ends: float = -inf


class Exceeded(Enum):
    """Which kind of limit the headers of a refusal name."""

    UNKNOWN = auto()
    RATE = auto()
    OPEN_REQUESTS = auto()


def exceeded(headers: Mapping[str, str]) -> Exceeded:
    """Return the kind of limit that a response says is used up.

    A limit that is reset at no time counts the open requests. MinIO reports its `requests_max` like
    that, and asks for a pause of a minute although it serves again as soon as a request ends.
    """
    if any(float(remaining) == 0 for remaining, _ in _windows(headers)):
        return Exceeded.RATE
    if headers.get("X-RateLimit-Remaining") == "0" and "X-RateLimit-Reset" not in headers:
        return Exceeded.OPEN_REQUESTS
    return Exceeded.UNKNOWN


def requested_pause(headers: Mapping[str, str], now: float, reserve: float = 0.0) -> float:
    """Return how many seconds a response asks the client to wait.

    Args:
        headers: the response's headers; malformed values are ignored.
        now: seconds since the epoch, used if there is no Date header.
        reserve: a limit counts as exhausted if no more than this many requests remain.
    """
    sent = _time_of(headers.get("Date"), now)
    pauses = []
    for remaining, reset in _windows(headers):
        if float(remaining) <= reserve:
            seconds = float(reset)
            if seconds > 1000 * _EPOCH:  # a Unix time in milliseconds
                seconds /= 1000
            if seconds > _EPOCH:
                seconds -= sent
            pauses.append(seconds + 1)  # the server rounds down
    if not pauses:
        pauses.append(_retry_after(headers.get("Retry-After"), sent))
    return min(max(*pauses, 0.0), MAX_PAUSE_SECONDS)


def _windows(headers: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the remaining requests and the reset time of each rate limit in the headers.

    Accepts `"api";r=0;t=9`, the older `limit=5, remaining=0, reset=9`, and separate headers.
    """
    stated = headers.get("RateLimit", "")
    found = [dict(_PARAMETER.findall(one)) for one in re.split(",(?=.*;)", stated)]
    for prefix in ("RateLimit-", "X-RateLimit-"):
        found.append({name: headers.get(prefix + name, "") for name in ("remaining", "reset")})
    for window in found:
        left = window.get("r") or window.get("remaining") or ""
        end = window.get("t") or window.get("reset") or ""
        if left.isdecimal() and end.isdecimal():
            yield left, end


def _retry_after(value: str | None, sent: float) -> float:
    seconds = _SECONDS.fullmatch(value or "")
    if seconds:
        return float(seconds[1])
    return _time_of(value, sent) - sent


def _time_of(date: str | None, otherwise: float) -> float:
    """Parse an HTTP date to seconds since the epoch; the default time zone is GMT."""
    try:
        moment = parsedate_to_datetime(date or "")
        if moment.tzinfo is None:
            moment = moment.replace(tzinfo=UTC)
        return moment.timestamp()
    except ValueError, OverflowError:
        return otherwise


class RateLimits:
    """The exhausted rate limits and their reset times. Thread-safe: `_lock` guards them."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._until: dict[_Bucket, float] = {}
        self._windows: dict[_Bucket, _Window] = {}

    def left(self, url: str, token: Credential) -> float:
        """Return the seconds until a request to a URL is allowed, or 0."""
        key = _bucket(url, token)
        with self._lock:
            now = self._clock.monotonic()
            if self._until.get(key, now) > now:
                return self._until[key] - now
            self._until.pop(key, None)
            window = self._windows.get(key, _Window())
        reserve = _reserve.get()
        if reserve is None or key in reserve.begun:
            return 0.0
        if window.ends > now and window.remaining <= window.limit * reserve.share:
            reserve.wait_seconds = window.ends - now
            return reserve.wait_seconds
        reserve.begun.add(key)
        return 0.0

    def record(self, url: str, token: Credential, status: int, headers: Mapping[str, str]) -> float:
        """Note a response's rate limit headers, and return the seconds that they ask to wait."""
        if not _LIMITING.search(" ".join(headers)):  # cheaper than to look up each name
            return 0.0
        seconds = requested_pause(headers, self._clock.now())
        _, is_api, _ = key = _bucket(url, token)
        limit = exceeded(headers)
        # A bare Retry-After may be about one file, and holds only for the request that got it.
        refuses_calls = is_api and status == _TOO_MANY_REQUESTS and limit is Exceeded.UNKNOWN
        if seconds and (limit is Exceeded.RATE or refuses_calls):
            with self._lock:
                self._until[key] = self._clock.monotonic() + seconds
        self._note_window(key, headers)
        return seconds

    def _note_window(self, key: _Bucket, headers: Mapping[str, str]) -> None:
        remaining = min((float(left) for left, _ in _windows(headers)), default=None)
        if remaining is None:
            return
        quotas = (one for name in _QUOTA_HEADERS for one in _QUOTA.findall(headers.get(name, "")))
        stated = min(map(float, quotas), default=0.0)
        ends = self._clock.monotonic() + requested_pause(headers, self._clock.now(), remaining)
        with self._lock:
            limit = stated or max(self._windows.get(key, _Window()).limit, remaining)
            self._windows[key] = _Window(limit, remaining, ends)


def _bucket(url: str, token: Credential) -> _Bucket:
    """Return a request's rate limit bucket: server, API or download, and credential."""
    parts = urlsplit(url)
    # Neither /api/resolve-cache/ nor a file in a folder named api is the API.
    is_api = "/api/" in parts.path.partition("/resolve")[0]
    return parts.netloc, is_api, hash(signer_of(token))
