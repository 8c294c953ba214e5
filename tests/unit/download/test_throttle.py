"""The concurrency is a ceiling: whole downloads from generous, slow and refusing sources."""

import itertools
import logging
import resource
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.causes import Cause
from gpustack_delivery.decisions.node.streams import Period, Window
from gpustack_delivery.download import limits, scheduler
from gpustack_delivery.download.limits import Budget, NodeMemory
from gpustack_delivery.download.plan import FilePlan, RunningRequest, SourceStats
from gpustack_delivery.download.responses import RetryableError
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.download.source import Body, Wanted
from gpustack_delivery.download.throttle import Throttle
from gpustack_delivery.errors import FailureReason
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.net.http import TransportError
from gpustack_delivery.net.repeats import REPEATS
from gpustack_delivery.store.workers import PIECE_BYTES
from tests.unit.download.harness import (
    PIECE,
    EngineHarness,
    MemorySource,
    MemoryStream,
    entry,
    pattern,
)

MIB = 1 << 20
GIB = 1 << 30
SPEED = 4 * PIECE
"""The bytes per second of one connection."""
ONE_FILE = {"f": pattern(PIECE * 2000)}
SHARDS = {f"shard-{number}": pattern(PIECE * 130, number) for number in range(15)}
SMALL_FILES = {f"file-{number}": pattern(PIECE, number) for number in range(300)}
REFUSALS = {
    "503": lambda: RetryableError("HTTP 503", status=503),
    "429": lambda: RetryableError("HTTP 429", status=429),
    "503 with a pause": lambda: RetryableError("HTTP 503", 1.0, status=503),
    "reset": lambda: TransportError(Cause.RESET),
}


class ModestHub(MemorySource):
    """A hub that may refuse requests, or divide the speed of one link among them."""

    retries = 5

    def __init__(self, engine: EngineHarness, files: dict[str, bytes]) -> None:
        super().__init__(engine.clock, files, name="", streams=1000, bytes_per_second=SPEED)
        self.answer_seconds = 0.05
        self.refuses: Callable[[Wanted], bool] = lambda _: False
        self.refusal = REFUSALS["503"]
        self.ignores: Callable[[], bool] = lambda: False
        self.link = float("inf")
        self.refused = self.most_open = 0
        self._admission = threading.Lock()
        engine.origin = lambda: self

    def admit_only(self, most: int) -> None:
        self.refuses = lambda _: len(self.open_now) >= most

    def open(self, wanted: Wanted) -> Body:
        if self.ignores():
            self.refused += 1
            MemoryStream(self, wanted).pause(1e9)
        with self._admission:
            if self.refuses(wanted):
                self.refused += 1
                raise self.refusal()
            seconds, self.answer_seconds = self.answer_seconds, 0.0
            body = super().open(wanted)
            self.answer_seconds = seconds
            self.most_open = max(self.most_open, len(self.open_now))
            self.bytes_per_second = min(SPEED, self.link / len(self.open_now))
        try:
            body.stream.pause(seconds)
        except TransportError:
            body.stream.close()
            raise
        return body


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[EngineHarness]:
    with closing(EngineHarness(tmp_path, concurrency=64)) as harness:
        yield harness


def streams_that_it_took(engine: EngineHarness, files: dict[str, bytes]) -> float:
    """Download files, and return how many connections at full speed would have taken as long."""
    began = engine.clock.monotonic()
    engine.fetch(*(entry(path, content) for path, content in files.items()))
    assert {path: engine.files[path] for path in files} == files
    return sum(map(len, files.values())) / SPEED / (engine.clock.monotonic() - began)


@pytest.mark.parametrize("files", [ONE_FILE, SHARDS], ids=["one file", "shards"])
def test_a_source_that_limits_each_connection_gets_all_streams(engine, files):
    hub = ModestHub(engine, files)
    assert streams_that_it_took(engine, files) > 35
    assert hub.most_open == 64


def test_a_fast_peer_does_not_keep_streams_from_the_hub(engine):
    """A node in a chain fetches its share from the hub, and the rest from a peer."""
    files = {"share": pattern(PIECE * 1500), "rest": pattern(PIECE * 2000, 1)}
    hub = ModestHub(engine, files)
    peer = MemorySource(engine.clock, files, streams=1, bytes_per_second=64 * SPEED)
    peer.prefixes["share"] = 0

    def steer(transfer):
        transfer.use([peer], origin=True, withheld={"rest"})
        transfer.wait()

    running = engine.start(*itertools.starmap(entry, files.items()), steer=steer)
    engine.clock.advance(5)
    assert peer.sent_bytes > hub.sent_bytes
    assert hub.most_open > 48
    running.cancellation.cancel()
    running.outcome()


def start_at_a_peer(engine, peer):
    def steer(transfer):
        transfer.use([peer], origin=False)
        transfer.wait()

    return engine.start(entry("f", ONE_FILE["f"]), steer=steer)


@pytest.mark.parametrize(("first_seconds", "is_far"), [(0.01, False), (0.4, True)])
def test_only_a_peer_that_always_responds_late_gets_long_requests(engine, first_seconds, is_far):
    peer = MemorySource(engine.clock, ONE_FILE, bytes_per_second=SPEED)
    peer.answer_seconds = first_seconds
    running = start_at_a_peer(engine, peer)
    engine.clock.advance(1)
    peer.answer_seconds = 0.4
    engine.clock.advance(5)
    assert (max(wanted.end - wanted.start for wanted in peer.asked) > SPEED) is is_far
    running.cancellation.cancel()
    running.outcome()


@pytest.mark.parametrize("streams", [8, 16])
def test_half_of_a_peers_streams_read_on_while_a_range_is_late(engine, streams):
    peer = MemorySource(engine.clock, ONE_FILE, streams=streams, bytes_per_second=SPEED)
    running = start_at_a_peer(engine, peer)
    engine.clock.advance(5)
    assert len(peer.open_now) == streams
    late = peer.asked[-1].end
    open_range = peer.open

    def open_one_slowly(wanted):
        body = open_range(wanted)
        if wanted.start == late:
            body.stream.pause(8)
        return body

    peer.open = open_one_slowly
    engine.clock.advance(2)
    assert len(peer.open_now) == streams // 2
    running.cancellation.cancel()
    running.outcome()


def test_a_peer_gets_four_streams_at_first_and_more_if_they_help(engine):
    peer = ModestHub(engine, ONE_FILE)
    peer.kind, peer.streams = ByteSource.PEER, 8
    running = start_at_a_peer(engine, peer)
    engine.clock.advance(0.4)  # less than a period, so nothing has been measured yet
    assert peer.most_open == 4
    engine.clock.advance(10)
    assert peer.most_open == 8
    running.cancellation.cancel()
    running.outcome()


def test_a_peer_whose_link_is_full_returns_to_four_streams():
    window = Window(4)
    seen = []
    for _ in range(10):
        window = window.after(Period(0.5, MIB, 0.5 * window.streams), 64, first=4)
        seen.append(window.streams)
    assert max(seen) == 8
    assert seen[-4:] == [4, 4, 4, 4]


class MeasuredNode:
    """A throttle whose window is kept full of requests that never end, as on a very slow link."""

    def __init__(self, engine: EngineHarness, *, has_peers: bool) -> None:
        self.throttle = Throttle(PIECE_BYTES)
        self.requests: list[RunningRequest] = []
        self._hub = SourceStats(ModestHub(engine, {}))
        self._plan = FilePlan(entry("f", pattern(PIECE)), 0)
        self._now = 0.0
        if has_peers:
            self.throttle.end(self._begin(SourceStats(MemorySource(engine.clock, {}))), None, 0.0)

    def receive(self, rate: float) -> int:
        """Receive bytes from the hub for one period, and return the streams of the next."""
        while len(self.requests) < self.throttle.window.streams:
            self.requests.append(self._begin(self._hub))
        for request in self.requests:
            request.read_bytes += int(rate / 2 / len(self.requests))
        self._now += 0.5
        self.throttle.measure(self._now, 64, int(rate / 2))
        return self.throttle.window.streams

    def _begin(self, stats: SourceStats) -> RunningRequest:
        start = len(self.requests)  # all but the first request read ahead
        wanted = Wanted(self._plan.entry, start, start + 1)
        now = self._now
        request = RunningRequest(self._plan, stats, wanted, start, start + 1, now, now, 2 * MIB)
        self.throttle.begin(request)
        return request


def test_a_slow_download_does_not_inherit_the_memory_of_a_fast_one_that_has_ended(engine):
    node = MeasuredNode(engine, has_peers=False)
    for mib in (2048, 128):
        node.receive(mib * MIB)
    assert node.throttle.proven_rate > 2000 * MIB
    node.throttle.forget_rate()
    for mib in (1024, 128, 64):
        node.receive(mib * MIB)
    assert node.throttle.proven_rate == pytest.approx(128 * MIB, rel=0.01)


def test_requests_that_outlast_a_larger_window_do_not_open_it_again(engine):
    """Their low speed was taken for the best, and a chain's root then used 64 streams."""
    node = MeasuredNode(engine, has_peers=False)
    streams = [node.receive(mib * MIB) for mib in (12, 12, 6, 4, 2, 2, 2, 2, 12, 12, 12)]
    assert streams == [8, 16, 12, 9, 8, 8, 8, 8, 8, 8, 8]


@pytest.mark.parametrize(("mib", "left"), [(12, 8), (100, 16)])
def test_slow_read_ahead_of_a_larger_window_does_not_keep_a_chain_waiting(engine, mib, left):
    """No request for the next bytes could start, so a root passed nothing on for ten seconds."""
    node = MeasuredNode(engine, has_peers=False)
    streams = [node.receive(mib * MIB) for _ in range(8)]
    assert (max(streams), streams[-1]) == (16, 8)
    assert [request for request in node.requests if not request.taken_back] == node.requests[:left]


def test_a_new_request_is_kept_if_the_others_only_wait_for_the_node(engine):
    """It had not been held back yet, so it was aborted and its bytes were sent twice."""
    node = MeasuredNode(engine, has_peers=False)
    streams = []
    for _ in range(8):
        streams.append(node.receive(12 * MIB))
        for request in node.requests[:-1]:
            request.heard_at, request.held_since = None, request.sent_at
    assert (max(streams), streams[-1]) == (16, 8)
    assert not any(request.taken_back for request in node.requests)


@pytest.mark.parametrize(
    ("has_peers", "kib_each", "streams"), [(True, 100, 8), (True, 384, 64), (False, 100, 64)]
)
def test_a_node_with_peers_does_not_race_them_for_a_full_link(engine, has_peers, kib_each, streams):
    """Each further stream takes as much from the other nodes as the ones before it."""
    node = MeasuredNode(engine, has_peers=has_peers)
    for _ in range(8):
        node.receive(node.throttle.window.streams * kib_each * 1024)
    assert node.throttle.window.streams == streams


@pytest.mark.parametrize(
    ("kib_each", "kib_in_all", "periods"),
    [(5000, 10**6, 2), (384, 10**6, 2), (5000, 1000, 8), (100, 2800, 8)],
    ids=["fast", "fast enough for a chain", "a slow link", "a limit for each client"],
)
def test_a_node_soon_accepts_helpers(engine, kib_each, kib_in_all, periods):
    node = MeasuredNode(engine, has_peers=False)
    for _ in range(periods):
        assert node.throttle.is_better_alone()
        node.receive(min(node.throttle.window.streams * kib_each, kib_in_all) * 1024)
    assert not node.throttle.is_better_alone()


@pytest.mark.parametrize("kib_each", [50, 100, 192])
def test_a_node_that_needs_many_slow_streams_wants_no_helpers(engine, kib_each):
    """With helpers, four nodes took three times as long as one node alone."""
    node = MeasuredNode(engine, has_peers=False)
    for factor in [6] + [1] * 12 + [0.1] * 16 + [1, 1.9] + [1] * 12:
        node.receive(node.throttle.window.streams * kib_each * 1024 * factor)
        assert node.throttle.is_better_alone()


@pytest.mark.parametrize("first_rate", [0, 1000], ids=["at once", "after a small file"])
def test_a_node_accepts_helpers_if_its_origin_stays_silent(engine, first_rate):
    node = MeasuredNode(engine, has_peers=False)
    for rate in [first_rate] + [0] * 7:
        node.receive(rate)
    assert not node.throttle.is_better_alone()


def test_a_burst_at_the_start_does_not_cost_a_node_its_slow_streams(engine):
    """New streams deliver late at a distant origin, and helpers came while the window grew."""
    node = MeasuredNode(engine, has_peers=False)
    node.receive(8 * 600 * 1024)
    for delivering in (8, 8, 12, 18, 27, 40, 64):
        node.receive(delivering * 100 * 1024)
        assert node.throttle.is_better_alone()


def test_a_node_accepts_helpers_if_its_window_only_swings(engine):
    """A limit for each client delivered in bursts, and each of them counted as growth."""
    node = MeasuredNode(engine, has_peers=False)
    for kib in [1400, 2600] * 6:
        node.receive(kib * 1024)
    assert not node.throttle.is_better_alone()


def test_a_node_that_has_read_from_peers_has_nothing_to_lose_by_helpers(engine):
    assert not MeasuredNode(engine, has_peers=True).throttle.is_better_alone()


def test_a_bandwidth_limit_does_not_make_a_source_send_bytes_twice(engine, monkeypatch):
    """What the limit holds back is already in the socket's buffers, and an abort would drop it."""
    monkeypatch.setattr(limits, "UNIT_BYTES", PIECE // 8)
    files = {"f": pattern(PIECE * 40)}
    hub = ModestHub(engine, files)
    engine.scheduler.change(concurrency=64, bytes_per_second=PIECE)
    streams_that_it_took(engine, files)
    assert hub.most_open > 8
    assert sum(wanted.end - wanted.start for wanted in hub.asked) == len(files["f"])


def test_a_slow_link_gets_few_streams(engine):
    files = {"f": pattern(PIECE * 500)}
    hub = ModestHub(engine, files)
    hub.link = 4 * SPEED
    assert streams_that_it_took(engine, files) > 3.4
    assert hub.most_open <= 32


@pytest.mark.parametrize("refusal", REFUSALS)
@pytest.mark.parametrize("most", [1, 3, 12])
def test_a_download_settles_at_what_a_server_admits(engine, refusal, most):
    files = {"a": pattern(PIECE * 60 * most, 1), "b": pattern(PIECE * 60 * most, 2)}
    hub = ModestHub(engine, files)
    hub.admit_only(most)
    hub.refusal = REFUSALS[refusal]
    assert streams_that_it_took(engine, files) > 0.7 * most
    assert hub.refused < 50


def test_small_files_finish_at_a_server_that_admits_two_requests(engine):
    hub = ModestHub(engine, SMALL_FILES)
    hub.admit_only(2)
    assert streams_that_it_took(engine, SMALL_FILES) > 1.4
    assert hub.refused < 50


def test_a_second_download_gets_its_part_of_a_full_server(engine):
    hub = ModestHub(engine, ONE_FILE | SMALL_FILES)
    hub.admit_only(4)
    first = engine.start(entry("f", ONE_FILE["f"]))
    engine.clock.advance(5)
    second = dict(list(SMALL_FILES.items())[:40])
    assert streams_that_it_took(engine, second) > 1
    assert not first.done
    first.cancellation.cancel()
    first.outcome()


def test_connections_that_a_server_leaves_waiting_do_not_block_the_hash(engine):
    hub = ModestHub(engine, ONE_FILE)
    hub.ignores = lambda: len(hub.open_now) >= 12
    assert streams_that_it_took(engine, ONE_FILE) > 8
    assert hub.refused


def test_an_outage_with_a_pause_is_not_taken_for_a_limit(engine):
    hub = ModestHub(engine, ONE_FILE)
    began = engine.clock.monotonic()
    hub.refuses = lambda _: 1 < engine.clock.monotonic() - began < 16
    hub.refusal = lambda: RetryableError("HTTP 503", 10.0, status=503)
    assert streams_that_it_took(engine, ONE_FILE) > 12
    assert hub.most_open == 64


def test_occasional_errors_do_not_lower_the_streams(engine):
    hub = ModestHub(engine, SHARDS)
    numbers = itertools.count(1)
    hub.refuses = lambda _: next(numbers) % 30 == 0
    assert streams_that_it_took(engine, SHARDS) > 30


def test_the_streams_come_back_when_a_server_is_no_longer_busy(engine):
    hub = ModestHub(engine, ONE_FILE)
    hub.refuses = lambda _: engine.clock.monotonic() < until and len(hub.open_now) >= 2
    until = engine.clock.monotonic() + 2
    streams_that_it_took(engine, ONE_FILE)
    assert hub.refused
    assert hub.most_open == 64


def test_a_file_that_is_always_refused_still_fails_the_attempt(engine):
    files = ONE_FILE | {"broken": b"x"}
    hub = ModestHub(engine, files)
    hub.refuses = lambda wanted: wanted.entry.path == "broken"
    hub.link = SPEED
    fault = engine.fetch_fault(*(entry(path, content) for path, content in files.items()))
    assert fault.reason is FailureReason.SOURCE_UNAVAILABLE
    assert hub.refused <= 1 + REPEATS + 2


@pytest.mark.parametrize("files", [1, 14, 64])
@pytest.mark.parametrize("node_gib", [1, 4, 16, 1024])
@pytest.mark.parametrize("rate", [0, 499e6, 2e9, 9e9])
def test_memory_follows_the_rate_and_stays_within_a_twentieth_of_the_node(rate, node_gib, files):
    memory = NodeMemory(node_gib * GIB, 2 * MIB, 1)
    ceiling = Budget.of(min(64, memory.most_streams), 2 * MIB, None)
    files = min(files, ceiling.streams)
    budget = memory.present_budget(ceiling, 64, rate, files)
    ahead = budget.ahead_bytes
    whole = ahead + min(files + 12, 2 * ceiling.streams) * budget.buffer_pieces * 2 * MIB
    assert 0 < ahead < whole <= node_gib * GIB / 20
    if rate < 500e6:
        assert whole <= 192 * MIB
    elif node_gib == 1024:
        assert whole <= 192 * MIB + rate - 500e6
        assert ahead == 1280 * MIB or (rate == 2e9 and files > 1)


@pytest.mark.parametrize(
    ("rate", "node_gib", "limit_mib", "buffer_mib"),
    [
        (500e6, 256, None, 2),
        (1e9, 256, None, 4),
        (2e9, 256, None, 8),
        (9e9, 256, None, 8),
        (9e9, 8, None, 2),
        (9e9, 256, 2048, 2),
        (9e9, 256, 4096, 8),
    ],
)
def test_buffers_grow_with_the_rate_where_there_is_memory(rate, node_gib, limit_mib, buffer_mib):
    memory = NodeMemory(node_gib * GIB, 2 * MIB, 1)
    ceiling = Budget.of(min(64, memory.most_streams), 2 * MIB, limit_mib and limit_mib * MIB)
    assert 2 * memory.present_budget(ceiling, 64, rate, 4).buffer_pieces == buffer_mib


@pytest.mark.parametrize(
    ("node_gib", "limit", "streams", "cause"),
    [(64, 512 * MIB, 16, "container's memory limit"), (4, None, 25, "node's memory")],
)
def test_little_memory_lowers_the_ceiling_without_a_warning(
    monkeypatch, caplog, node_gib, limit, streams, cause
):
    monkeypatch.setattr(scheduler, "node_memory_bytes", lambda: node_gib * GIB)
    caplog.set_level(logging.INFO)
    made = Scheduler(SystemClock(), concurrency=64, memory_limit_bytes=limit)
    assert made.budget.streams == streams
    [record] = caplog.records
    assert record.levelno == logging.INFO
    assert cause in record.message


@pytest.mark.parametrize(
    ("concurrency", "limit_mib", "streams", "ahead_mib"),
    [
        (8, None, 8, 160),
        (64, None, 64, 1280),
        (64, 2048, 64, 512),
        (64, 512, 16, 128),
        (8, 1, 1, 0),
    ],
)
def test_memory_follows_the_setting_and_the_containers_limit(
    concurrency: int, limit_mib: int | None, streams: int, ahead_mib: int
) -> None:
    limit = limit_mib and limit_mib * MIB
    budget = Budget.of(concurrency, 2 * MIB, limit)
    assert (budget.streams, budget.ahead_bytes) == (streams, ahead_mib * MIB)


def test_streams_stay_within_the_limit_of_open_files(monkeypatch, caplog):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, 256))
    caplog.set_level("INFO")
    assert Scheduler(SystemClock(), concurrency=64).budget.streams == 32
    assert "limit of open files allows 32 of the 64" in caplog.text
