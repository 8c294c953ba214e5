"""Shared streams and memory: a slow source holds up nobody else, and still finishes."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.download.sampling import Sampler
from gpustack_delivery.download.source import Body, Wanted
from gpustack_delivery.download.turns import TURN_SECONDS
from gpustack_delivery.errors import AttemptError, FailureReason
from tests.unit.download.harness import (
    PIECE,
    SEGMENT,
    EngineHarness,
    MemorySource,
    RunningFetch,
    entry,
    pattern,
)

LARGE = pattern(SEGMENT * 20)
TRICKLE = PIECE / 25
"""Bytes per second that are very slow, but just enough not to time out."""
SOON = TURN_SECONDS + 1.5


class Node:
    """Runs competing downloads on one scheduler, and cancels them when the test ends."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.engine = EngineHarness(root, concurrency=8)
        self.clock = self.engine.clock
        self._stack = stack
        stack.callback(self.engine.close)

    def source(self, files: dict[str, bytes], speed: float = 0) -> MemorySource:
        return MemorySource(self.clock, files, name="", streams=1000, bytes_per_second=speed)

    def start(self, source: MemorySource, tenant: str | None = None) -> RunningFetch:
        self.engine.origin = lambda: source
        entries = (entry(*file) for file in source.files.items())
        running = self.engine.start(*entries, tenant=tenant)
        self._stack.callback(running.outcome)
        self._stack.callback(running.cancellation.cancel)
        self.clock.advance(0.01)
        return running

    def crowd(self, streams: int, downloads: int, tenant: str | None) -> None:
        """Set the concurrency, and begin downloads that outlast any test."""
        self.engine.scheduler.change(concurrency=streams, bytes_per_second=0)
        for number in range(downloads):
            self.start(self.source({f"other-{number}": LARGE * 10}, PIECE / 2), tenant)

    def ends_within(self, running: RunningFetch, seconds: float) -> bool:
        """Advance the clock by up to `seconds`, and return whether the download has succeeded."""
        deadline = self.clock.monotonic() + seconds
        while not running.done and self.clock.monotonic() < deadline:
            self.clock.advance(0.5)
        return running.done and running.fault is None

    def serves_a_newcomer(self) -> bool:
        """Start a new tenant's tiny download; return whether it succeeds in `SOON` seconds."""
        return self.ends_within(self.start(self.source({str(self.clock.monotonic()): b"{}"})), SOON)

    def sample(self, source: MemorySource, tenant: str) -> list[bytes]:
        """Start to sample the first piece of `f`, and return a list that will hold the result."""
        cancellation = Cancellation()
        found = list[bytes]()
        sampler = Sampler(source, self.engine.scheduler, self.clock, cancellation, tenant=tenant)

        def run() -> None:
            with suppress(AttemptError):
                found.append(sampler(entry("f", LARGE), 0, PIECE))

        def end() -> None:
            cancellation.cancel()
            while thread.is_alive():  # a cancelled sample's read ends only with the clock
                self.clock.advance(10)

        thread = threading.Thread(target=run, name="download:sample", daemon=True)
        thread.start()
        self._stack.callback(end)
        self.clock.advance(0.01)
        return found


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with ExitStack() as stack:
        yield Node(tmp_path, stack)


@pytest.mark.parametrize("speed", [TRICKLE, PIECE / 1e6], ids=["trickling", "silent"])
@pytest.mark.parametrize(
    ("streams", "downloads", "tenant"), [(8, 1, "a"), (1, 1, "a"), (8, 20, "a"), (8, 20, None)]
)
def test_a_download_without_a_stream_gets_one(
    node: Node, speed: float, streams: int, downloads: int, tenant: str | None
) -> None:
    node.engine.scheduler.change(concurrency=streams, bytes_per_second=0)
    for number in range(downloads):
        node.start(node.source({f"{number}-{n}": LARGE for n in range(8)}, speed), tenant)
    small = node.start(node.source({str(n): b"{}" for n in range(20)}), "b")
    node.clock.advance(SOON)
    assert small.done is True
    assert small.fault is None


def test_tenants_get_equal_shares_whatever_their_downloads(node: Node) -> None:
    for number in range(12):
        node.start(node.source({str(number): LARGE}, TRICKLE), "a")
    other = node.source({"f": LARGE}, TRICKLE)
    node.start(other, "b")
    node.clock.advance(15)
    assert len(other.open_now) == 4


def test_no_request_is_aborted_for_a_download_without_work(node: Node) -> None:
    slow = node.source({"f": LARGE}, TRICKLE)
    single = node.source({"g": LARGE[:PIECE]}, TRICKLE)
    node.start(single)
    node.start(slow)
    node.clock.advance(20)
    assert len(slow.asked) == 7
    assert len(single.asked) == 1


def test_sources_slower_than_a_turn_all_finish(node: Node) -> None:
    node.engine.scheduler.change(concurrency=1, bytes_per_second=0)
    runs = [node.start(node.source({name: LARGE[:PIECE]}, TRICKLE)) for name in "abc"]
    for running in runs:
        running.finish()


CROWDS = pytest.mark.parametrize(
    ("streams", "downloads", "tenant"), [(1, 1, None), (4, 4, None), (4, 4, "b"), (2, 6, None)]
)


@CROWDS
@pytest.mark.parametrize("delay", ["answer_seconds", "body_seconds"])
def test_a_source_that_is_slow_to_begin_finishes(
    node: Node, streams: int, downloads: int, tenant: str | None, delay: str
) -> None:
    node.crowd(streams, downloads, tenant)
    slow = node.source({"f": LARGE[: 5 * PIECE], "g": b"{}"}, PIECE)
    setattr(slow, delay, 10)
    assert node.ends_within(node.start(slow, "b"), 120)
    assert slow.sent_bytes == 5 * PIECE + 2


@CROWDS
def test_a_source_without_ranges_finishes_and_sends_at_most_twice(
    node: Node, streams: int, downloads: int, tenant: str | None
) -> None:
    node.crowd(streams, downloads, tenant)
    plain = node.source(dict.fromkeys("fg", LARGE[: 12 * PIECE]), PIECE)
    plain.ranges = False
    assert node.ends_within(node.start(plain, "b"), 150)
    assert plain.sent_bytes <= 2 * 24 * PIECE


@pytest.mark.parametrize("tenant", ["a", None])
def test_more_sources_without_ranges_than_streams_all_finish(
    node: Node, tenant: str | None
) -> None:
    sources = [node.source({str(n): LARGE[: (8 + n) * PIECE]}, PIECE) for n in range(12)]
    for source in sources:
        source.ranges = False
    runs = [node.start(source, tenant) for source in sources]
    assert all(node.ends_within(running, 100) for running in runs)
    assert all(source.sent_bytes <= 2 * (8 + n) * PIECE for n, source in enumerate(sources))


def test_unread_bytes_in_socket_buffers_count_as_wasted_by_an_abort(node: Node) -> None:
    """A throttled request to a source without ranges is not aborted for a competing download.

    The socket's buffers may already hold the whole file, which would have to be sent again.
    """
    node.engine.scheduler.change(concurrency=1, bytes_per_second=4 * PIECE)
    plain = node.source({"f": LARGE})
    plain.ranges = False
    running = node.start(plain)
    node.start(node.source({"g": LARGE}))
    assert node.ends_within(running, 100)
    assert len(plain.asked) == 1


@pytest.mark.parametrize("ranges", [True, False])
def test_constant_new_downloads_neither_wait_nor_starve_a_slow_source(
    node: Node, *, ranges: bool
) -> None:
    if ranges:
        files = {"f": LARGE}
        slow = node.source(files, 20 * PIECE)
    else:
        files = {str(n): LARGE[: 20 * PIECE] for n in range(8)}
        slow = node.source(files, PIECE)
    slow.ranges = ranges
    slow.answer_seconds = 8
    running = node.start(slow, "a")
    while not node.ends_within(running, 1):
        assert node.serves_a_newcomer()
        assert node.clock.monotonic() < 400
    assert slow.sent_bytes <= 2 * sum(map(len, files.values()))


def test_requests_too_costly_to_abort_use_at_most_half_of_the_streams(node: Node) -> None:
    """A tenant whose source lacks ranges and stalls near each file's end leaves others half."""
    plain = node.source({str(n): LARGE for n in range(8)})
    plain.ranges = False
    plain.silent_from = len(LARGE) - PIECE
    node.start(plain, "a")
    burst = [node.start(node.source({str(n): LARGE[:PIECE]}, PIECE / 2)) for n in range(7)]
    assert all(node.ends_within(running, 10) for running in burst)
    other = node.source({"f": LARGE}, TRICKLE)
    node.start(other, "b")
    node.clock.advance(10)
    assert len(other.open_now) == 4


def test_sources_that_never_answer_leave_a_stream_for_short_turns(node: Node) -> None:
    node.engine.scheduler.change(concurrency=2, bytes_per_second=0)
    for number in range(4):
        dead = node.source({str(number): LARGE})
        dead.answer_seconds = 1e9
        dead.retries = 5
        node.start(dead)
    for _ in range(8):
        node.clock.advance(10)
        assert node.serves_a_newcomer()


def test_a_download_with_one_stream_does_not_split_its_end(node: Node) -> None:
    """The last bytes are not split into small requests, each of which would add latency."""
    node.crowd(8, 7, None)
    slow = node.source({"f": pattern(PIECE * 32)}, 15 * PIECE)
    slow.answer_seconds = 20
    assert node.ends_within(node.start(slow), 130)
    assert len(slow.asked) <= 5


def test_a_silent_source_gets_no_more_stream_time_than_a_working_one(node: Node) -> None:
    node.engine.scheduler.change(concurrency=1, bytes_per_second=0)
    dead = node.source({"f": LARGE})
    dead.answer_seconds = 1e9
    dead.retries = 5
    node.start(dead)
    assert node.ends_within(node.start(node.source({"g": LARGE}, len(LARGE) / 40)), 3 * 40)


def test_a_dead_source_is_given_up_although_it_takes_turns(node: Node) -> None:
    node.engine.scheduler.change(concurrency=1, bytes_per_second=0)
    dead = node.source({"f": LARGE})
    dead.silent_from = 0
    running = node.start(dead)
    node.clock.advance(35)
    node.start(node.source({"g": b"{}"})).finish()
    fault = running.outcome()
    assert isinstance(fault, AttemptError)
    assert fault.reason is FailureReason.SOURCE_UNAVAILABLE
    assert [wanted.failures for wanted in dead.asked] == [0, 1, 1]


def test_slow_samples_give_their_streams_up(node: Node) -> None:
    slow = [node.sample(node.source({"f": LARGE}, TRICKLE), "a") for _ in range(12)]
    quick = node.sample(node.source({"f": LARGE}), "b")
    node.clock.advance(SOON)
    assert quick
    small = node.start(node.source({"g": b"{}"}), "b")
    node.clock.advance(SOON)
    assert small.done
    node.clock.advance(100)
    assert slow == [[LARGE[:PIECE]]] * 12


def test_a_sample_gets_a_stream_from_a_slow_download(node: Node) -> None:
    node.start(node.source({"g": LARGE}, TRICKLE), "a")
    found = node.sample(node.source({"f": LARGE}), "b")
    node.clock.advance(SOON)
    assert found == [LARGE[:PIECE]]


def test_read_ahead_behind_a_slow_request_leaves_memory_for_other_tenants(node: Node) -> None:
    stuck = node.source({"f": LARGE}, PIECE)
    slow = node.source({"f": LARGE}, TRICKLE)
    fast = stuck.open

    def open_(wanted: Wanted) -> Body:
        if wanted.start:
            return fast(wanted)
        return slow.open(wanted)

    stuck.open = open_  # type: ignore[method-assign]
    node.start(stuck, "a")
    node.clock.advance(15)
    other = node.source({"g": LARGE}, PIECE)
    node.start(other, "b")
    node.clock.advance(2.5)
    assert len(other.open_now) == 7
