"""How long a server wants to be left alone, and that nobody asks it before.

Hugging Face counts requests in windows of five minutes and says in `RateLimit` how many are left
and when the next window begins; others send older forms of it, or `Retry-After`. All clients of a
process share what one of them heard, because the server counts them together: by credential, or by
address without one.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator, Mapping
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final
from urllib.parse import urlsplit

from gpustack_delivery.ports import Clock
from gpustack_delivery.redaction import Token

LONGEST_SECONDS: Final = 3600.0
"""A server may ask for more; it gets this much and then the next request."""

_PARAMETER: Final = re.compile(r"\b(r|t|remaining|reset)\s*=\s*(\d{1,12})\b")
_SECONDS: Final = re.compile(r'[\s"]*(\d{1,20}(?:\.\d+)?)\s*s?[\s"]*(?:,.*)?')
_EPOCH: Final = 10**9  # some say when a window ends, not in how many seconds
_SPENT: Final = 429


def asked_pause(headers: Mapping[str, str], now: float) -> float:
    """Return for how many seconds an answer asks for no further request.

    Args:
        headers: the answer's; what cannot be read in them asks for nothing.
        now: seconds since the epoch, where the answer does not say when it was sent.
    """
    sent = _time_of(headers.get("Date"), now)
    # One more, because the seconds are whole ones.
    ends = [int(end) + 1.0 for left, end in _windows(headers) if int(left) == 0]
    windows = [end - sent if end > _EPOCH else end for end in ends]
    seconds = max(windows) if windows else _retry_after(headers.get("Retry-After"), sent)
    return min(max(seconds, 0.0), LONGEST_SECONDS)


def _windows(headers: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield how many requests are left in each window, and its end.

    `"api";r=0;t=9` has had other forms: `limit=5, remaining=0, reset=9`, or a header for each.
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
    return float(seconds[1]) if seconds else _time_of(value, sent) - sent


def _time_of(date: str | None, otherwise: float) -> float:
    """Return a date in seconds since the epoch; without a time zone it is in GMT, as all are."""
    try:
        read = parsedate_to_datetime(date or "")
        return (read if read.tzinfo else read.replace(tzinfo=UTC)).timestamp()
    except (ValueError, OverflowError):
        return otherwise


class RateLimits:
    """The servers that want no request now; safe for any number of threads."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._until: dict[tuple[str, bool, int], float] = {}

    def left(self, url: str, token: Token | None) -> float:
        """Return for how many seconds a URL's server is to be left alone, 0 for not at all."""
        key = _counted_as(url, token)
        with self._lock:
            left = self._until.get(key, 0.0) - self._clock.monotonic()
            if left <= 0:
                self._until.pop(key, None)
        return max(left, 0.0)

    def record(
        self, url: str, token: Token | None, status: int, headers: Mapping[str, str]
    ) -> float:
        """Note an answer; return for how many seconds it asks for no further request."""
        seconds = asked_pause(headers, self._clock.now())
        # What a Retry-After asks for speaks of one call, unless all requests are spent.
        if seconds and (status == _SPENT or "Retry-After" not in headers):
            with self._lock:
                self._until[_counted_as(url, token)] = self._clock.monotonic() + seconds
        return seconds


def _counted_as(url: str, token: Token | None) -> tuple[str, bool, int]:
    """Return what a server counts together: listings and files apart, and each credential."""
    parts = urlsplit(url)
    return parts.netloc, "/api/" in parts.path, hash(token)
