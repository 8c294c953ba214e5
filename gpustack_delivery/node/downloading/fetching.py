"""One segment of one file, from the first request to its last byte, whatever happens between.

A segment is asked for as a byte range. When its source fails, the next request begins after the
last byte that came; a source that never gets further is given up after five retries. A source that
ignores ranges and sends the whole file is used all the same: what lies before the segment is
skipped, and the same answer then serves the segments after it, so that nothing is asked for twice.

A hub redirects to signed URLs on other hosts. The one that worked is kept for the file's next
segments, and when it no longer works, or has failed twice, the hub is asked again.

`engine` runs one `Fetcher` on each of its threads. Rules: NS-DL-10, NS-DL-12, NS-DL-13, NS-DL-15,
NS-DL-22, NS-FR-03.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Final

from gpustack_delivery.adapters.http import (
    CredentialFault,
    Http,
    OpenRequest,
    RateLimited,
    ResponseStream,
    TransportFault,
)
from gpustack_delivery.adapters.redirects import same_place
from gpustack_delivery.errors import AttemptFault, FailureReason
from gpustack_delivery.node.downloading.limits import DownloadEnded, NodeDownloadLimits
from gpustack_delivery.node.downloading.mirrors import Mirror
from gpustack_delivery.node.downloading.responses import (
    CONTENT,
    LONGEST_RETRY_AFTER_SECONDS,
    ContentRange,
    RangeRequest,
    RetryableFailure,
    check_response,
    mismatch,
)
from gpustack_delivery.ports import Clock
from gpustack_delivery.redaction import Token

STALL_SECONDS: Final = 30.0
RETRIES: Final = 5
_LONGEST_PAUSE_SECONDS: Final = 10.0
LEAST_SEGMENT_BYTES: Final = 1 << 20
_SEGMENT_SECONDS: Final = 0.5
"""What a request's content may take before the next one is smaller."""
_ANSWER_TIMES: Final = 8
"""How much longer than the wait for its answer it may take in any case: far hubs answer late."""


@dataclass(slots=True)
class FileSource:
    """Where a file comes from; `signed_url` is where its hub last sent us, and a secret."""

    url: str
    size: int
    signed_url: str = field(default="", repr=False)
    takes_ranges: bool = True


@dataclass(slots=True)
class Segment:
    """A range of a file and the buffer it goes to; `received` bytes of it have come."""

    source: FileSource
    start: int
    view: memoryview
    received: int = 0

    @property
    def length(self) -> int:
        """Return how many bytes the segment has."""
        return len(self.view)


@dataclass(slots=True)
class FetchContext:
    """What the fetchers of an attempt share.

    Args:
        over: says that the attempt ends; asked often.
        pause: waits some seconds, or until the attempt is over.
        credential: the token of the moment.
        received: is told of bytes that came and were kept.
        retries: requests in a row that may bring nothing before a source is given up.
    """

    http: Http
    limits: NodeDownloadLimits
    clock: Clock
    over: Callable[[], bool]
    pause: Callable[[float], None]
    credential: Callable[[], Token | None]
    received: Callable[[int], None]
    retries: int = RETRIES


@dataclass(slots=True)
class RequestActivity:
    """What the watchdog sees of a request: when it last got further, and whether it tries to."""

    open_request: OpenRequest
    moved_at: float
    paused: bool = False  # it waits for bandwidth or for a buffer, not for its source
    stalled: bool = False


@dataclass(slots=True)
class _OpenResponse:
    """An answer being read, with the request's slot; `position` is its next byte in the file."""

    stream: ResponseStream
    source: FileSource
    body: ContentRange
    position: int
    held: ExitStack
    activity: RequestActivity


class Fetcher:
    """Fetches segments one after another on one thread; another thread may look at `activity`."""

    def __init__(self, context: FetchContext, mirror: Mirror | None = None) -> None:
        self._mirror = mirror
        self._context = context
        self._random = random.Random()  # noqa: S311 - spreads retries, guards nothing
        self._open: _OpenResponse | None = None
        self._bytes_per_second = self._answer_seconds = 0.0
        self.activity: RequestActivity | None = None

    @property
    def streaming(self) -> FileSource | None:
        """Return the source whose whole-file answer is open for its next segment."""
        answer = self._open  # once: other threads ask too
        return answer.source if answer else None

    def segment_bytes(self, most: int) -> int:
        """Return how much to ask for next, as the last segment's speed suggests.

        The hash takes a file in order, and other nodes read what it has passed. Over a slow link
        many large segments would all end late.
        """
        size_bytes = most
        seconds = max(_SEGMENT_SECONDS, self._answer_seconds * _ANSWER_TIMES)
        while size_bytes > max(LEAST_SEGMENT_BYTES, self._bytes_per_second * seconds):
            size_bytes //= 2
        return size_bytes

    def fetch(self, segment: Segment, accepted: Callable[[ContentRange], None]) -> None:
        """Fill a segment's buffer.

        Args:
            accepted: is called when a source answers with content.

        Raises:
            AttemptFault: the source refuses, fails for good, or has another file.
            DownloadEnded: the attempt is over; what came until then is in the segment.
        """
        with self._mirror.fetching() if self._mirror else nullcontext():
            self._retry(segment, accepted)

    def abort(self) -> None:
        """End the running request, or the wait for a mirror's slot, from another thread."""
        if (activity := self.activity) is not None:
            activity.open_request.abort()
        if self._mirror:
            self._mirror.slots.wake()

    def _retry(self, segment: Segment, accepted: Callable[[ContentRange], None]) -> None:
        failures = 0
        while True:
            before = segment.received
            try:
                self._try(segment, accepted)
                return
            except CredentialFault as fault:
                raise AttemptFault(FailureReason.ACCESS_DENIED, str(fault)) from None
            except RateLimited as limited:
                again = RetryableFailure(
                    str(limited), min(limited.seconds, LONGEST_RETRY_AFTER_SECONDS)
                )
            except TransportFault as fault:
                stalled = self.activity is not None and self.activity.stalled
                again = RetryableFailure("a timeout" if stalled else str(fault))
                segment.source.signed_url = ""
            except RetryableFailure as failure:
                again = failure
                if failures:  # once is an accident; then the hub may know a better place
                    segment.source.signed_url = ""
                    segment.source.takes_ranges &= not failure.refuses_ranges
            if self._context.over():
                raise DownloadEnded
            if self.activity is not None:
                self.activity.paused = True
            failures = 1 if segment.received > before else failures + 1
            if failures > self._context.retries:
                raise AttemptFault(again.reason, str(again))
            self._context.pause(max(self._jittered(failures), again.retry_after_seconds))

    def close(self) -> None:
        """Let go of an open answer and its slot."""
        closing, self._open = self._open, None
        if closing is not None:
            closing.activity.paused = True
            closing.held.close()

    def _try(self, segment: Segment, accepted: Callable[[ContentRange], None]) -> None:
        """Get as far as one answer goes."""
        wanted = segment.start + segment.received
        answer = self._open
        if answer is None or answer.source is not segment.source or answer.position > wanted:
            self.close()
            answer = self._open = self._ask(segment, wanted)
            accepted(answer.body)
        activity = self.activity = answer.activity
        clock, before = self._context.clock, segment.received
        activity.paused, activity.moved_at = False, (began := clock.monotonic())
        try:
            self._read_segment(answer, segment)
            seconds = max(clock.monotonic() - began, 1e-9)
            self._bytes_per_second = (segment.received - before) / seconds
            ended = not answer.body.whole or answer.position >= segment.source.size
            if ended and answer.body.whole:
                self._expect_end(answer)
        except BaseException:
            self.close()
            raise
        if ended:
            self.close()
        activity.paused = True

    def _ask(self, segment: Segment, wanted: int) -> _OpenResponse:
        """Send a request and check its answer; the slot it takes is held until it is closed."""
        source, clock = segment.source, self._context.clock
        last = segment.start + segment.length - 1
        byte_range = {"Range": f"bytes={wanted}-{last}"} if source.takes_ranges else {}
        url = source.url
        with ExitStack() as held:
            if self._mirror:  # first, so that waiting for a busy mirror holds no slot of the node
                held.enter_context(self._mirror.slots.hold(self._context.over))
                url = self._mirror.base_url + url
            held.enter_context(self._context.limits.slot(self._context.over))
            asked_at = clock.monotonic()
            stream = self._send_signed(source, byte_range)
            if stream is None:
                stream = self._send(url, self._context.credential(), byte_range)
            held.callback(stream.close)
            redirected = not same_place(url, stream.url)
            request = RangeRequest(wanted, source.size, redirected, clock.now())
            body = check_response(stream.status, stream.headers, request)
            self._answer_seconds = clock.monotonic() - asked_at
            if redirected and not self._mirror:  # no mirror may steer the others' requests
                source.signed_url = stream.url
            assert self.activity is not None  # noqa: S101 - `_send` has set it
            return _OpenResponse(stream, source, body, body.start, held.pop_all(), self.activity)

    def _send_signed(
        self, source: FileSource, byte_range: Mapping[str, str]
    ) -> ResponseStream | None:
        """Ask where the hub last sent us; None when that place has to be asked for again."""
        url = source.signed_url  # once: the file's other fetchers forget it when it fails
        if not url:
            return None
        stream = self._send(url, None, byte_range)
        if stream.status in CONTENT or stream.status >= 500 or stream.status in {416, 429}:
            return stream
        stream.close()
        source.signed_url = ""
        return None

    def _send(self, url: str, token: Token | None, byte_range: Mapping[str, str]) -> ResponseStream:
        open_request = OpenRequest()
        self.activity = RequestActivity(open_request, self._context.clock.monotonic())
        # Asked only now that the request can be aborted, so that no end is missed.
        if self._context.over():
            raise DownloadEnded
        return self._context.http.stream(
            url, token=token, headers=byte_range, open_request=open_request
        )

    def _read_segment(self, answer: _OpenResponse, segment: Segment) -> None:
        view = segment.view
        while segment.received < segment.length:
            gap = segment.start + segment.received - answer.position
            free = view[segment.received :]
            count = self._read(answer, free[:gap] if gap else free)
            if count == 0:
                raise self._ended(answer)
            if not gap:
                segment.received += count
                self._context.received(count)
                if self._mirror:
                    self._mirror.received(count)

    def _read(self, answer: _OpenResponse, view: memoryview) -> int:
        limits, activity = self._context.limits, answer.activity
        wanted = len(view)
        if limits.bytes_per_second:
            activity.paused = True
            wanted = limits.take(wanted, self._context.over)
            activity.moved_at, activity.paused = self._context.clock.monotonic(), False
        count = answer.stream.read_into(view[:wanted])
        limits.give_back(wanted - count)
        answer.position += count
        activity.moved_at = self._context.clock.monotonic()
        return count

    def _ended(self, answer: _OpenResponse) -> Exception:
        if answer.body.whole and answer.stream.delimited:
            return mismatch(
                f"the source's file has {answer.position} bytes in place of {answer.source.size}"
            )
        return RetryableFailure("a body shorter than its range")

    def _expect_end(self, answer: _OpenResponse) -> None:
        """Make sure that a body of unknown length ends where the file ends."""
        if answer.stream.declared_bytes is not None:
            return
        count = 0
        with suppress(TransportFault):  # every byte is here; a failure now loses nothing
            count = answer.stream.read_into(memoryview(bytearray(1)))
        if count:
            raise mismatch(f"the source's file has more than {answer.source.size} bytes")

    def _jittered(self, failures: int) -> float:
        longest = min(float(failures), _LONGEST_PAUSE_SECONDS)
        return longest * self._random.uniform(0.5, 1.0)
