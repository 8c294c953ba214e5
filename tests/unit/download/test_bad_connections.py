"""One bad connection or answer does not decide the speed, and a slow source gets no more load."""

import random
from collections.abc import Callable
from itertools import count, cycle
from pathlib import Path

import pytest

from gpustack_delivery.download.responses import RetryableError
from gpustack_delivery.download.source import Body, Wanted
from gpustack_delivery.net.http import TransportError
from tests.unit.download.harness import (
    PIECE,
    SEGMENT,
    EngineHarness,
    MemorySource,
    MemoryStream,
    Serve,
    entry,
    pattern,
)
from tests.unit.origin import ReceivedRequest, ResponseWriter

FAST = 8 * PIECE
CRAWL = FAST / 1000
FOREVER = 1e9
CONTENT = pattern(SEGMENT * 12)
Link = Callable[[int], float]
"""A connection: given how many reads a response has had, it returns the speed of the next."""

BODY_FAULTS: dict[str, Link] = {
    "one direction only": lambda reads: FAST if reads < 1 else 0,  # no acknowledgement gets back
    "large packets lost": lambda _: 0,  # only the headers get through
    "crawling": lambda _: CRAWL,
    "flapping": lambda reads: FAST if reads % 20 == 19 else CRAWL,
}
FAULTS = ["dropped", "refused", "error status", *BODY_FAULTS]


class PooledSource(MemorySource):
    """A source whose connections are reused like those of a pool, and keep their faults.

    Attributes:
        spoil: returns the fault that a request's connection has from now on, or "".
        speed: returns the speed of a request on a healthy connection.
        latency: returns how long a healthy connection waits for a response.
        abandoned: how many requests were aborted before their last byte.
    """

    def __init__(self, root: Path, *, name: str = "", streams: int = 4, shards: int = 1) -> None:
        self.engine = EngineHarness(root, concurrency=streams)
        files = {f"f{n}": pattern(3 * SEGMENT * streams // shards, n) for n in range(shards)}
        super().__init__(self.engine.clock, files, name=name, streams=streams)
        self.spoil: Callable[[Wanted], str] = lambda _: ""
        self.speed: Callable[[Wanted], float] = lambda _: FAST
        self.latency: Callable[[], float] = lambda: 0
        self.links = dict(BODY_FAULTS)
        self.idle: list[str] = []
        self.faulty_requests = self.abandoned = 0
        self._began = self.clock.monotonic()

    @property
    def seconds(self) -> float:
        return self.clock.monotonic() - self._began

    def spoil_at(self, part: float, fault: str, connections: int = 1) -> None:
        """Give `fault` to the first `connections` requests that reach fraction `part` of a file."""
        spoiled = count()
        self.spoil = lambda wanted: (
            fault
            if wanted.end >= part * wanted.entry.size_bytes and next(spoiled) < connections
            else ""
        )

    def download(self) -> float:
        """Download all files, and return the seconds that took on the manual clock."""
        self.engine.origin = lambda: None if self.name else self
        self.engine.start(
            *(entry(path, content) for path, content in self.files.items()),
            steer=lambda one: self.name and (one.use([self], origin=False), one.wait()),
        ).finish()
        assert self.engine.files == self.files
        return self.seconds

    def open(self, wanted: Wanted) -> Body:
        with self.closing:
            fault = ""
            if self.idle:
                fault = self.idle.pop()
            if not fault:
                fault = self.spoil(wanted)
            self.faulty_requests += bool(fault)
        if fault == "refused":
            raise TransportError("a refused connection")
        if fault == "error status":
            raise RetryableError("HTTP 503", status=503)
        stream = PooledStream(self, wanted, fault)
        try:
            if fault == "dropped":
                stream.pause(FOREVER)
            else:
                stream.pause(self.latency())
        except TransportError:
            stream.close()
            raise
        return Body(stream, whole=not self.ranges)


class PooledStream(MemoryStream):
    _source: PooledSource

    def __init__(self, source: PooledSource, wanted: Wanted, fault: str) -> None:
        super().__init__(source, wanted)
        self._fault = fault
        self._reads = count()

    def read_into(self, view: memoryview) -> int:
        link = self._source.links.get(self._fault)
        if link:
            speed = link(next(self._reads))
        else:
            speed = self._source.speed(self._wanted)
        view = view[: int(speed / 2)]
        if speed:
            self.pause(len(view) / speed)
        else:
            self.pause(FOREVER)
        return super().read_into(view)

    def close(self) -> None:
        with self._source.closing:
            if self._position < self._wanted.end:
                self._source.abandoned += 1
            elif not self._wanted.open_request.aborted:
                self._source.idle.append(self._fault)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("name", "streams", "part"),
    [("", 4, 0.5), ("", 4, 1.0), ("", 1, 0.5), ("peer", 4, 0.5)],
    ids=["hub", "hub, last request", "hub, only request", "peer"],
)
def test_one_bad_connection_delays_a_download_only_by_seconds(
    tmp_path: Path, fault: str, name: str, streams: int, part: float
) -> None:
    """A download of four seconds takes at most 15 with the fault, and no byte is sent twice."""
    source = PooledSource(tmp_path, name=name, streams=streams)
    source.spoil_at(part, fault)
    assert source.download() <= 15
    assert source.faulty_requests == 1
    assert source.sent_bytes == len(source.files["f0"])


@pytest.mark.parametrize("shards", [1, 4])
@pytest.mark.parametrize("connections", [2, 6])
def test_a_download_recovers_from_several_bad_connections(
    tmp_path: Path, connections: int, shards: int
) -> None:
    source = PooledSource(tmp_path, streams=8, shards=shards)
    source.spoil_at(0.4, "crawling", connections)
    assert source.download() <= 25
    assert source.abandoned == connections


def test_a_slow_connection_that_ends_its_request_is_not_reused(tmp_path: Path) -> None:
    source = PooledSource(tmp_path)
    source.links["slow"] = lambda _: FAST / 5
    source.spoil_at(0.2, "slow")
    source.download()
    assert source.faulty_requests == 1
    assert source.abandoned == 0


@pytest.mark.parametrize("seed", range(6))
def test_a_source_that_is_or_becomes_slow_gets_no_extra_request(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - repeats a failure by its seed
    source = PooledSource(tmp_path, streams=rng.choice([2, 4, 8]), shards=rng.choice([1, 4]))
    since = rng.uniform(0, 2) if seed else 0
    slow = FAST / rng.choice([20, 1000])
    source.speed = lambda _: slow if since <= source.seconds < 15 else FAST
    assert source.download() > 15
    assert source.abandoned == 0


@pytest.mark.parametrize("streams", [2, 4, 8])
def test_a_source_that_answers_late_gets_no_extra_request(tmp_path: Path, streams: int) -> None:
    """Requests that wait 6 to 12 seconds for a response are not aborted as slower than the rest."""
    source = PooledSource(tmp_path, streams=streams)
    latencies = cycle([8, 6, 12, 7, 10])
    source.latency = lambda: next(latencies)
    source.speed = lambda _: FAST / 200 if source.seconds < 30 else FAST
    source.download()
    assert source.abandoned == 0


def test_a_new_bandwidth_limit_causes_no_extra_request(tmp_path: Path) -> None:
    source = PooledSource(tmp_path)

    def speed(_: Wanted) -> float:
        source.engine.scheduler.bandwidth.change(PIECE // 8 if 1 < source.seconds < 40 else 0)
        return FAST

    source.speed = speed
    assert source.download() > 40
    assert source.abandoned == 0


def test_a_file_that_is_slow_on_every_connection_causes_few_reconnects(tmp_path: Path) -> None:
    source = PooledSource(tmp_path, shards=16)
    source.speed = lambda one: CRAWL if one.entry.path == "f0" and source.seconds < 60 else FAST
    source.download()
    assert 1 <= source.abandoned <= 3


@pytest.mark.parametrize("status", [200, 400, 416, 500, 501])
def test_ranges_are_still_used_after_two_bad_responses(serve: Serve, status: int) -> None:
    """A range request that twice gets an error or the whole file is retried at the same offset.

    Amazon S3 answers 400 while a token has expired, and a cache may ignore a range.
    """
    odd = [status] * 2

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if odd and seen.byte_range[0] == PIECE:
            wire.respond(odd.pop(), CONTENT)
        else:
            wire.respond_range(seen, CONTENT)

    engine, origin = serve(handler)
    engine.scheduler.change(concurrency=1, bytes_per_second=0)
    engine.fetch(entry("f", CONTENT))
    assert [seen.byte_range[0] for seen in origin.seen[:4]] == [0, PIECE, PIECE, PIECE]


def test_an_error_is_retried_on_a_new_connection(serve: Serve) -> None:
    """Behind a load balancer, the old connection would lead to the same broken server again."""

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if origin.connections == 1:
            wire.respond(503)
        else:
            wire.respond_range(seen, b"content")

    engine, origin = serve(handler)
    engine.fetch(entry("f", b"content"))
    assert len(origin.seen) == 2
