"""A model that its source refuses, delays or ignores leaves the other downloads their share."""

import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from gpustack_delivery.causes import Cause
from gpustack_delivery.decisions.node import streams
from gpustack_delivery.download.choosing import Availability
from gpustack_delivery.download.limits import Budget, MemoryAhead
from gpustack_delivery.download.plan import FilePlan, Retry, SourceStats
from gpustack_delivery.download.responses import RetryableError
from gpustack_delivery.download.source import Body, Wanted
from gpustack_delivery.net.http import TransportError
from tests.unit.download.harness import (
    PIECE,
    EngineHarness,
    MemorySource,
    MemoryStream,
    entry,
    pattern,
)
from tests.unit.download.test_throttle import ModestHub

STREAMS = 24
SPEED = 2 * PIECE
"""The bytes per second of one connection."""
REFUSALS: dict[str, Callable[[], Exception]] = {
    "503 with a pause": lambda: RetryableError("HTTP 503", 120.0, status=503),
    "429 with a short pause": lambda: RetryableError("HTTP 429", 2.0, status=429),
    "reset": lambda: TransportError(Cause.RESET),
}
DELAYS = {"delayed": 8.0, "ignored": 1e9}


class Model(MemorySource):
    """One model at a mirror, which has a `fault` for the files whose name contains "cold"."""

    retries = 5

    def __init__(self, mirror: Mirror, files: dict[str, bytes], fault: str) -> None:
        super().__init__(mirror.engine.clock, files, name="", streams=1000, bytes_per_second=SPEED)
        self._mirror = mirror
        self.fault = fault

    def open(self, wanted: Wanted) -> Body:
        mirror = self._mirror
        fault = self.fault if "cold" in wanted.entry.path else ""
        if fault in REFUSALS:
            raise REFUSALS[fault]()
        with mirror.admission:
            if sum(len(model.open_now) for model in mirror.models) >= mirror.limit:
                mirror.refused += 1
                raise RetryableError("HTTP 503", mirror.pause_seconds, status=503)
            body = super().open(wanted)
        assert isinstance(body.stream, MemoryStream)
        # Pieces arrive whole, so streams in step would deliver all bytes in every other period.
        offset_seconds = len(self.asked) * 0.13 % 0.5 if len(self.asked) <= 2 * STREAMS else 0.0
        try:
            body.stream.pause(DELAYS.get(fault, offset_seconds))
        except TransportError:
            body.stream.close()
            raise
        return body


class Mirror:
    """A host that admits `limit` requests for all models together, and a node that uses it."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.engine = EngineHarness(root, concurrency=STREAMS)
        self.models: list[MemorySource] = []
        self.admission = threading.Lock()
        self.limit = 1000
        self.pause_seconds = 0.0
        self.refused = 0
        self._stack = stack
        stack.callback(self.engine.close)

    def download(self, *, warm: int = 0, cold: int = 0, fault: str = "") -> Model:
        """Begin a tenant's download of so many files, and let it run for six seconds."""
        number = len(self.models)
        files = {f"{number}-warm-{n}": bytes(PIECE * 1500) for n in range(warm)}
        files |= {f"{number}-cold-{n}": bytes(PIECE * 40) for n in range(cold)}
        model = Model(self, files, fault)
        self.start(model)
        self.engine.clock.advance(6)
        return model

    def start(self, model: MemorySource) -> None:
        """Begin a tenant's download of a model."""
        self.models.append(model)
        self.engine.origin = lambda: model
        running = self.engine.start(*itertools.starmap(entry, model.files.items()))
        self._stack.callback(running.outcome)
        self._stack.callback(running.cancellation.cancel)

    def streams_of(self, model: MemorySource) -> float:
        """Return how many connections' worth of bytes a model gets, once things have settled."""
        self.engine.clock.advance(4)
        before = model.sent_bytes
        self.engine.clock.advance(8)
        return (model.sent_bytes - before) / 8 / SPEED


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[Mirror]:
    with ExitStack() as stack:
        yield Mirror(tmp_path, stack)


@pytest.mark.parametrize("fault", REFUSALS)
def test_a_refused_model_takes_no_streams_from_another(mirror: Mirror, fault: str) -> None:
    healthy = mirror.download(warm=1)
    mirror.download(cold=40, fault=fault)
    assert mirror.streams_of(healthy) >= 0.8 * STREAMS


def test_refused_files_take_no_streams_from_the_other_files_of_their_model(mirror: Mirror) -> None:
    model = mirror.download(warm=1, cold=4, fault="503 with a pause")
    assert mirror.streams_of(model) >= 0.8 * (STREAMS - 4)


@pytest.mark.parametrize("fault", DELAYS)
def test_models_that_get_no_answer_are_not_taken_for_a_full_link(
    mirror: Mirror, fault: str
) -> None:
    healthy = mirror.download(warm=1)
    for _ in range(2):
        mirror.download(cold=40, fault=fault)
    assert mirror.streams_of(healthy) >= 0.8 * STREAMS / 3


@pytest.mark.parametrize("fault", ["503 with a pause", *DELAYS, ""])
@pytest.mark.parametrize("limit", [4, 12])
def test_a_servers_limit_is_respected_and_shared(mirror: Mirror, limit: int, fault: str) -> None:
    mirror.limit = limit
    mirror.download(warm=fault in REFUSALS, cold=40, fault=fault)
    healthy = mirror.download(warm=1)
    assert mirror.streams_of(healthy) >= 0.8 * limit / 2
    assert mirror.refused < 50


def test_ignored_requests_that_fill_a_server_make_way_for_another_model(mirror: Mirror) -> None:
    mirror.limit, mirror.pause_seconds = 4, 2.0
    mirror.download(cold=4, fault="ignored")
    healthy = mirror.download(warm=1)
    assert mirror.streams_of(healthy) >= 0.8 * mirror.limit / 2


def test_a_refused_range_waits_for_its_turn_before_it_tries_a_higher_limit(mirror: Mirror) -> None:
    stats = SourceStats(Model(mirror, {}, ""), limit=streams.ServerLimit(12, 0.0, 2.0))
    fresh, refused = (FilePlan(entry(path, b"weights"), 0) for path in ("fresh", "refused"))
    refused.gaps[0].retry = Retry(stats, 3, due=8.0)

    def has_room(plan: FilePlan, now: float) -> bool:
        memory = partial(MemoryAhead, 0, 0)
        budget = Budget(STREAMS, 0)
        available = Availability(
            now, budget, 4, {"": 12}, 12, memory, 0, may_repeat=True, is_starting=False, served={}
        )
        return available.has_room(stats, plan)

    assert has_room(fresh, 9.0)
    assert not has_room(refused, 9.0)
    assert has_room(refused, 15.0)


def test_a_model_that_stalls_does_not_cost_a_fast_download_its_memory(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's memory shrank with its rate, until the stalled model held all that was left."""
    monkeypatch.setattr(streams, "MODEST_MEMORY_BYTES", 54 * PIECE)
    monkeypatch.setattr(streams, "MODEST_BYTES_PER_SECOND", 20 * PIECE)
    engine = mirror.engine
    engine.scheduler.change(concurrency=16, bytes_per_second=0)
    healthy, stalling = (
        MemorySource(engine.clock, {name: bytes(PIECE * 1500)}, name="", streams=16)
        for name in "ab"
    )
    for model in (healthy, stalling):
        model.bytes_per_second, model.answer_seconds = 16 * PIECE, 0.13
        mirror.start(model)
        engine.clock.advance(0.1)
    engine.clock.advance(4)
    before = healthy.sent_bytes
    engine.clock.advance(2)
    share = (healthy.sent_bytes - before) / 2
    stalling.bytes_per_second = PIECE / 20
    engine.clock.advance(5)
    before = healthy.sent_bytes
    engine.clock.advance(3)
    assert (healthy.sent_bytes - before) / 3 >= 0.8 * share


def test_files_that_are_refused_midway_take_no_streams_from_the_others(mirror: Mirror) -> None:
    files = {f"{kind}-{n}": bytes(PIECE * 500) for kind in ("warm", "cold") for n in range(4)}
    model = Model(mirror, files, "")
    mirror.start(model)
    mirror.engine.clock.advance(2)
    model.fault = "reset"
    assert mirror.streams_of(model) >= 0.8 * STREAMS


def test_a_new_download_does_not_inherit_the_few_streams_of_a_slow_one(mirror: Mirror) -> None:
    """More streams did not help the first model, so the node kept to eight for twenty seconds."""
    engine = mirror.engine
    slow = ModestHub(engine, {"slow": bytes(PIECE * 1500)})
    slow.link = 8 * SPEED
    mirror.start(slow)
    while slow.most_open <= 8 or len(slow.open_now) > 8:
        engine.clock.advance(0.5)
    healthy = ModestHub(engine, {"warm": bytes(PIECE * 1500)})
    mirror.start(healthy)
    engine.clock.advance(6)
    assert mirror.streams_of(healthy) * SPEED >= 0.8 * STREAMS / 2 * healthy.bytes_per_second


@pytest.mark.parametrize("tenant", ["a", "b"])
def test_read_ahead_behind_a_late_range_is_given_back(mirror: Mirror, tenant: str) -> None:
    """The late model fetches the dropped bytes again, and both models arrive intact."""
    engine = mirror.engine
    engine.scheduler.budget = Budget(8, 18 * PIECE)
    files = {"late": pattern(PIECE * 40, 1), "healthy": pattern(PIECE * 200, 2)}
    hub = MemorySource(engine.clock, files, name="", streams=8, bytes_per_second=PIECE)
    open_range = hub.open

    def open_first_slowly(wanted: Wanted) -> Body:
        body = open_range(wanted)
        assert isinstance(body.stream, MemoryStream)
        if wanted.entry.path == "late" and wanted.start == 0 and engine.clock.monotonic() < 25:
            read = body.stream.read_into
            body.stream.read_into = lambda view: body.stream.pause(25) or read(view)  # type: ignore
        return body

    hub.open = open_first_slowly  # type: ignore[method-assign]
    engine.origin = lambda: hub
    late = engine.start(entry("late", files["late"]), tenant="a")
    engine.clock.advance(8)
    healthy = engine.start(entry("healthy", files["healthy"]), tenant=tenant)
    engine.clock.advance(4)
    before = healthy.transfer.received_bytes
    engine.clock.advance(8)
    streams = (healthy.transfer.received_bytes - before) / 8 / PIECE
    late.finish()
    healthy.finish()
    assert streams >= 0.8 * 8 / 2
    assert engine.files == files
    assert hub.sent_bytes - 18 * PIECE <= engine.received_bytes == 240 * PIECE < hub.sent_bytes


def small_files(count: int) -> dict[str, bytes]:
    return {f"warm-{n}": pattern(PIECE, n) for n in range(count)}


def test_small_files_get_their_buffers_beside_a_stalled_model(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They read nothing ahead, and used to get one more buffer a second at best."""
    monkeypatch.setattr(streams, "MODEST_MEMORY_BYTES", 96 * PIECE)
    stalled = Model(mirror, {"late": bytes(PIECE * 1500)}, "")
    open_range = stalled.open

    def pause_one_range(wanted: Wanted) -> Body:
        if wanted.start <= 200 * PIECE < wanted.end:
            raise RetryableError("HTTP 500", 120.0, status=500)
        return open_range(wanted)

    stalled.open = pause_one_range  # type: ignore[method-assign]
    mirror.start(stalled)
    mirror.engine.clock.advance(15)
    healthy = Model(mirror, small_files(700), "")
    mirror.start(healthy)
    assert mirror.streams_of(healthy) >= 0.8 * STREAMS


def test_one_refused_file_does_not_hold_back_the_small_files_after_it(mirror: Mirror) -> None:
    model = Model(mirror, {"cold": bytes(PIECE)} | small_files(800), "429 with a short pause")
    mirror.start(model)
    mirror.engine.clock.advance(4)
    assert mirror.streams_of(model) >= 0.8 * STREAMS
