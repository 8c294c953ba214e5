"""A hub's request log.

Entries keep credentials and signatures, so that a test can check with `carries` where a token went.
`dump` and `repr` omit them.
"""

import fnmatch
import threading
from dataclasses import dataclass, field
from urllib.parse import unquote

from emulator.contracts import Clock
from emulator.http_server import Headers, Request


@dataclass(slots=True, eq=False)
class LoggedRequest:
    """One request and its outcome.

    `host` is the receiving server: `hub`, `cdn` or `proxy`. `path` is percent-decoded, and follows
    `endpoint_path`. Times are the injected clock's, `ended` None until the response ends.
    `in_flight` counts the requests in flight when this one came, itself included.
    """

    host: str
    method: str
    path: str
    headers: Headers
    started: float
    in_flight: int
    query: str = field(default="", repr=False)
    status: int = 0
    sent_bytes: int = 0
    ended: float | None = None
    endpoint_path: str = ""
    raw_path: str = ""  # `path` before it was decoded

    @property
    def host_name(self) -> str:
        """The name or address under which the client asked the server."""
        return (self.headers.get("Host") or "").partition(":")[0]

    @property
    def range(self) -> str:
        """The Range header, "" when there was none."""
        return self.headers.get("Range") or ""

    @property
    def authorized(self) -> bool:
        """Whether the request had a credential."""
        return "Authorization" in self.headers

    def carries(self, secret: str) -> bool:
        """Return whether a secret appears in the request's target or headers."""
        values = [value for _, value in self.headers.items()]
        return any(secret in text for text in (self.path, self.query, *values))

    def line(self) -> str:
        """Return the entry as one line without secrets."""
        target = self.endpoint_path + self.path
        if "signature" in self.query.lower():
            target += f"?{_WITHHELD}"
        elif self.query:
            target += f"?{self.query}"
        target = "".join(_printable(character) for character in target)
        request = f"{self.started:.3f} {self.host} {self.method} {target}"
        if self.range:
            request += f" range={self.range}"
        if self.authorized:
            request += f" authorization={_WITHHELD}"
        return f"{request} -> {self.status} {self.sent_bytes}B"


_WITHHELD = "(withheld)"


def _printable(character: str) -> str:
    if character.isprintable():
        return character
    return f"\\u{ord(character):04x}"


class RequestLog:
    """The requests of one hub in the order in which they came. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._entries: list[LoggedRequest] = []
        self._in_flight = 0

    def begin(
        self, host: str, request: Request, path: str = "", *, endpoint_path: str = ""
    ) -> LoggedRequest:
        """Log a request, optionally under another path; `end` must follow."""
        path = unquote(path or request.path, errors="replace")
        with self._lock:
            self._in_flight += 1
            entry = LoggedRequest(
                host,
                request.method,
                path,
                request.headers,
                self._clock.now(),
                self._in_flight,
                request.query,
                endpoint_path=endpoint_path,
                raw_path=request.path,
            )
            self._entries.append(entry)
        return entry

    def end(self, entry: LoggedRequest, sent_bytes: int) -> None:
        with self._lock:
            self._in_flight -= 1
            entry.sent_bytes += sent_bytes
            entry.ended = self._clock.now()

    @property
    def in_flight(self) -> int:
        """The number of requests in flight."""
        return self._in_flight

    def entries(
        self, path: str = "*", *, host: str = "*", method: str = "*"
    ) -> list[LoggedRequest]:
        """Return the entries whose path, host and method match patterns, oldest first."""
        with self._lock:
            entries = list(self._entries)
        return [
            entry
            for entry in entries
            if fnmatch.fnmatchcase(entry.path, path)
            and fnmatch.fnmatchcase(entry.host, host)
            and fnmatch.fnmatchcase(entry.method, method)
        ]

    def sent_bytes(self, path: str = "*", *, host: str = "*") -> int:
        """Return how many body bytes were sent for matching requests."""
        return sum(entry.sent_bytes for entry in self.entries(path, host=host))

    def peak(self, path: str = "*", *, host: str = "*") -> int:
        """Return the most requests in flight when any request matching the patterns arrived."""
        return max((entry.in_flight for entry in self.entries(path, host=host)), default=0)

    def clear(self) -> None:
        """Drop the entries; `in_flight` is unaffected."""
        with self._lock:
            self._entries.clear()

    def dump(self) -> str:
        """Return the log as text, a line a request, without secrets."""
        return "\n".join(entry.line() for entry in self.entries())
