"""Tests which ranges the scheduler requests from which source, as sources change or fail."""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.decisions.node.streams import Window
from gpustack_delivery.download.limits import Budget
from gpustack_delivery.download.source import Source
from gpustack_delivery.download.transfer import Transfer
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.store.incoming.file import IncomingFile
from gpustack_delivery.store.workers import Pool
from spec_tests.waiting import eventually
from tests.unit.download.harness import PIECE, SEGMENT, EngineHarness, MemorySource, entry, pattern

CONTENT = pattern(SEGMENT * 20)
ONE = {"f": CONTENT}
WRONG = {"f": bytes([CONTENT[0] ^ 1]) + CONTENT[1:]}
MIB = 1 << 20


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[EngineHarness]:
    with closing(EngineHarness(tmp_path, concurrency=8)) as harness:
        yield harness


def entries(files: dict[str, bytes]) -> list[ManifestEntry]:
    return [entry(path, content) for path, content in files.items()]


def hub_of(engine: EngineHarness, files: dict[str, bytes], speed: float = 0) -> MemorySource:
    hub = MemorySource(engine.clock, files, name="", streams=1000, bytes_per_second=speed)
    engine.origin = lambda: hub
    return hub


def from_peers(*peers: Source) -> Callable[[Transfer], None]:
    """Return a function that makes a download use only these peers, until it ends or all fail."""

    def steer(transfer: Transfer) -> None:
        left = list(peers)
        transfer.use(left, origin=False)
        while left and not transfer.wait():
            failed = transfer.take_failures()
            left = [peer for peer in left if peer not in failed]

    return steer


def with_origin(*peers: Source) -> Callable[[Transfer], None]:
    """Return a function that makes a download use the hub and these peers at once."""

    def steer(transfer: Transfer) -> None:
        transfer.use(peers, origin=True)
        transfer.wait()

    return steer


@pytest.mark.parametrize(("count", "size"), [(1, SEGMENT * 200), (30, SEGMENT * 9), (200, 100)])
def test_all_streams_are_used(engine: EngineHarness, count: int, size: int) -> None:
    files = dict.fromkeys((f"{number:03}" for number in range(count)), pattern(size))
    hub = hub_of(engine, files)
    hub.silent_from = 0
    engine.scheduler.change(concurrency=64, bytes_per_second=0)
    engine.scheduler._throttle.window = Window(64)
    running = engine.start(*entries(files))
    eventually(lambda: len(hub.open_now) == 64, "all requests")
    assert len({wanted.entry for wanted in hub.open_now}) == min(count, 64)
    running.cancellation.cancel()
    assert isinstance(running.outcome(), AttemptError)
    assert len(hub.asked) == 64


def test_a_large_node_hashes_sixteen_files_at_once(
    engine: EngineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    together = threading.Barrier(16)
    hash_next = IncomingFile.hash_next

    def meeting(file: IncomingFile) -> bool:
        if not file.hashed_bytes:
            together.wait(timeout=20)
        return hash_next(file)

    monkeypatch.setattr(IncomingFile, "hash_next", meeting)
    engine.workers.hashers = Pool("hash", 16, engine.clock)
    engine.scheduler.change(concurrency=16, bytes_per_second=0)
    engine.scheduler._throttle.window = Window(16)
    # The number of buffers follows the most readers that ever overlapped, which is up to chance.
    engine.workers.buffers._most_readers = 16
    engine.workers.buffers._most_queued = 32  # as with the values for large nodes, or more
    # Longer files could take all buffers while their hashes wait, before the last one has begun.
    files = dict.fromkeys(map(str, range(16)), pattern(PIECE * 2))
    hub_of(engine, files)
    running = engine.start(*entries(files))
    eventually(lambda: running.done, "the end without the clock")
    assert running.fault is None
    assert engine.files == files


def test_a_stream_with_a_file_of_its_own_makes_long_requests(engine: EngineHarness) -> None:
    engine.scheduler.change(concurrency=2, bytes_per_second=0)
    files = dict.fromkeys("abcd", pattern(PIECE * 100))
    hub = hub_of(engine, files)
    engine.fetch(*entries(files))
    assert [(w.start, w.end) for w in hub.asked if w.entry.path == "a"] == [
        (0, PIECE),
        (PIECE, PIECE * 100),
    ]


def test_bytes_ahead_of_the_hash_stay_within_the_budget(engine: EngineHarness) -> None:
    hub = hub_of(engine, ONE)
    first = threading.Event()
    opened = hub.open

    def open_(wanted):
        body = opened(wanted)
        if not wanted.start:
            read = body.stream.read_into
            body.stream.read_into = lambda view: first.wait() and read(view)  # type: ignore
        return body

    hub.open = open_  # type: ignore[method-assign]
    running = engine.start(*entries(ONE))
    engine.clock.advance(1)
    assert 6 * SEGMENT < engine.received_bytes < engine.scheduler.budget.ahead_bytes == 8 * SEGMENT
    first.set()
    running.finish()
    assert sum(wanted.end - wanted.start for wanted in hub.asked) == len(CONTENT)


def test_one_file_keeps_every_stream_busy(engine: EngineHarness) -> None:
    files = {"f": pattern(SEGMENT * 80)}
    hub = hub_of(engine, files, speed=SEGMENT)
    hub.answer_seconds = 0.25
    running = engine.start(*entries(files))
    engine.clock.advance(2)
    open_requests = []
    for _ in range(20):
        engine.clock.advance(0.31)
        open_requests.append(len(hub.open_now))
    running.finish()
    assert open_requests == [8] * 20


@pytest.mark.parametrize(
    ("latency", "memory", "size", "pieces"),
    [
        (0.25, 8, 20, [1, 2, 3, 4, 5, 6, 6, 6]),
        (0.01, 8, 20, [1] * 8),
        (0.25, 8, 8, [1] * 8),
    ],
)
def test_first_requests_to_a_distant_source_differ_in_length(engine, latency, memory, size, pieces):
    """With high latency, the first parallel range requests have increasing lengths.

    They are equal only if latency is low, or if the whole file fits in memory.
    """
    engine.scheduler.budget = Budget(8, memory * SEGMENT)
    files = {"f": CONTENT[: size * SEGMENT]}
    hub = hub_of(engine, files, speed=PIECE)
    hub.answer_seconds = latency
    engine.fetch(*entries(files))
    first = sorted(hub.asked, key=lambda wanted: wanted.start)[:8]
    assert [(wanted.end - wanted.start) // PIECE for wanted in first] == pieces


@pytest.mark.parametrize("size", [PIECE * 9, SEGMENT * 3 + PIECE * 8])
def test_the_streams_share_the_end_of_a_file(engine, size):
    files = {"f": pattern(size)}
    hub = hub_of(engine, files, speed=SEGMENT)
    hub.answer_seconds = 0.01
    engine.fetch(*entries(files))
    assert max(wanted.end - wanted.start for wanted in hub.asked) <= SEGMENT * 0.6
    assert sum(wanted.end - wanted.start for wanted in hub.asked) == len(files["f"])


def test_tiny_read_ahead_ranges_count_as_whole_buffers(engine):
    """One-byte responses that queue behind a stuck first range cannot exceed the memory budget."""
    hub = hub_of(engine, ONE)
    first = threading.Event()
    opened = hub.open

    def open_(wanted):
        body = opened(wanted)
        read = body.stream.read_into
        lengths = iter([1, 0])
        if not wanted.start:
            body.stream.read_into = lambda view: first.wait() and read(view)
        elif not first.is_set():
            body.stream.read_into = lambda view: read(view[:1]) if next(lengths) else 0
        return body

    hub.open = open_
    engine.scheduler.budget = Budget(8, PIECE + PIECE // 2)
    running = engine.start(*entries(ONE))
    for _ in range(200):
        engine.clock.advance(0.1)
    crumbs = engine.received_bytes
    first.set()
    running.finish()
    assert 0 < crumbs <= 16  # half a piece of the smallest buffers


def test_downloads_share_the_streams_and_their_threads(engine: EngineHarness) -> None:
    others = set(threading.enumerate())
    hub = hub_of(engine, {"a": CONTENT, "b": CONTENT}, speed=SEGMENT / 4)
    runs = [engine.start(entry("a", CONTENT))]
    engine.clock.advance(1)
    runs.append(engine.start(entry("b", CONTENT)))
    engine.clock.advance(4)
    assert sorted(wanted.entry.path for wanted in hub.open_now) == list("aaaabbbb")

    def threads() -> int:
        return sum(each.name.startswith("streams/") for each in set(threading.enumerate()) - others)

    assert threads() == 8 + 1
    for running in runs:
        running.finish()
    eventually(lambda: not threads(), "the end of the threads")


def test_a_peer_is_asked_only_for_what_it_has(engine: EngineHarness) -> None:
    hub = hub_of(engine, ONE)
    peer = MemorySource(engine.clock, ONE)
    peer.prefixes["f"] = 0
    running = engine.start(*entries(ONE), steer=from_peers(peer))
    engine.clock.advance(1)
    for prefix in (100, SEGMENT * 3 + 1, len(CONTENT)):
        peer.prefixes["f"] = prefix
        running.transfer.wake()
        engine.clock.advance(1)
        assert running.transfer.ingest.held_bytes() == prefix
    running.finish()
    assert not hub.asked


@pytest.mark.parametrize(("missing", "requests"), [(1, 1), (0, 4)])
def test_nothing_is_read_ahead_from_a_peer_that_is_still_downloading(
    engine: EngineHarness, missing: int, requests: int
) -> None:
    """A file is read with one request at a time from a peer that does not have all of it yet.

    Bytes that are read ahead cannot be passed on yet, which would delay every later node.
    """
    peer = MemorySource(engine.clock, ONE)
    peer.prefixes["f"] = len(CONTENT) - missing
    peer.silent_from = 0
    running = engine.start(*entries(ONE), steer=from_peers(peer))
    engine.clock.advance(1)
    assert len(peer.open_now) == requests
    running.cancellation.cancel()
    running.outcome()


def test_requests_to_a_slow_source_stay_short(engine: EngineHarness) -> None:
    """Each range request to a slow hub asks for only `PIECE` bytes.

    Bytes that are read ahead cannot be passed on to peers until the request before ends.
    """
    hub = hub_of(engine, ONE, speed=PIECE)
    engine.fetch(*entries(ONE))
    assert {wanted.end - wanted.start for wanted in hub.asked} == {PIECE}


def test_peers_of_similar_speed_all_get_requests(engine: EngineHarness) -> None:
    peers = [
        MemorySource(engine.clock, ONE, name=str(n), bytes_per_second=PIECE + n) for n in range(4)
    ]
    running = engine.start(*entries(ONE), steer=from_peers(*peers))
    engine.clock.advance(5)
    assert [len(peer.open_now) for peer in peers] == [2, 2, 2, 2]
    running.finish()


def test_a_peers_streams_are_shared_by_all_downloads(engine: EngineHarness) -> None:
    peers = [MemorySource(engine.clock, {name: CONTENT}, streams=3) for name in "ab"]
    runs = []
    for peer in peers:
        peer.silent_from = 0
        runs.append(engine.start(*entries(peer.files), steer=from_peers(peer)))
    engine.clock.advance(1)
    assert sum(len(peer.open_now) for peer in peers) == 3
    for running in runs:
        running.cancellation.cancel()
        running.outcome()


def test_sources_change_without_losing_a_byte(engine: EngineHarness) -> None:
    hub_of(engine, ONE, speed=PIECE)
    peer = MemorySource(engine.clock, ONE)
    running = engine.start(*entries(ONE), steer=with_origin())
    engine.clock.advance(2.5)
    running.transfer.use([peer], origin=False)
    eventually(lambda: running.done, "the end without the clock")
    assert engine.content("f") == CONTENT
    from_hub = 8 * 2 * PIECE  # a piece a second on each stream
    assert engine.counted == {ByteSource.HUB: from_hub, ByteSource.PEER: len(CONTENT) - from_hub}


def test_withheld_files_are_left_to_peers(engine: EngineHarness) -> None:
    files = {"new": CONTENT, "old": CONTENT}
    hub = hub_of(engine, files)
    peer = MemorySource(engine.clock, files)
    peer.prefixes["new"] = 0

    def steer(transfer: Transfer) -> None:
        transfer.use([peer], origin=True, withheld={"old"})
        transfer.wait()

    engine.start(*entries(files), steer=steer).finish()
    assert {wanted.entry.path for wanted in hub.asked} == {"new"}


@pytest.mark.parametrize(
    ("optional", "ranges", "still_open"), [(False, True, 0), (True, True, 8), (False, False, 1)]
)
def test_a_file_that_is_given_to_a_peer_stops_at_the_origin(
    engine: EngineHarness, still_open: int, *, optional: bool, ranges: bool
) -> None:
    """A request goes on at an optional hub, which pauses often, or if it could not be resumed."""
    hub = hub_of(engine, ONE, speed=PIECE)
    hub.ranges = ranges
    peer = MemorySource(engine.clock, ONE)
    peer.prefixes["f"] = 0
    running = engine.start(*entries(ONE), steer=with_origin())
    engine.clock.advance(0.5)
    asked = list(hub.open_now)
    assert len(asked) == (8 if ranges else 1)
    running.transfer.use([peer], origin=True, withheld={"f"}, optional=optional)
    assert sum(not wanted.open_request.aborted for wanted in asked) == still_open
    peer.prefixes.clear()
    running.transfer.wake()
    running.finish()
    assert engine.content("f") == CONTENT


@pytest.mark.parametrize("silent", [False, True])
def test_a_late_range_goes_to_a_faster_source(engine: EngineHarness, *, silent: bool) -> None:
    """A fast peer takes over the byte range of a very slow or silent peer within seconds."""
    fast = MemorySource(engine.clock, ONE, name="fast", bytes_per_second=SEGMENT)
    slow = MemorySource(engine.clock, ONE, name="slow", bytes_per_second=SEGMENT / 100)
    if silent:
        slow.silent_from = 0
    engine.start(*entries(ONE), steer=from_peers(slow, fast)).finish()
    assert engine.content("f") == CONTENT
    assert engine.clock.monotonic() <= 20 / 4 + 5


def test_a_source_that_was_late_still_sends_what_no_other_source_has(engine):
    fast = MemorySource(engine.clock, ONE, name="fast", bytes_per_second=SEGMENT)
    fast.prefixes = {"f": 2 * SEGMENT}
    slow = MemorySource(engine.clock, ONE, name="slow", bytes_per_second=SEGMENT / 100)
    running = engine.start(*entries(ONE), steer=from_peers(slow, fast))
    engine.clock.advance(8)
    busy = bool(slow.open_now)
    slow.bytes_per_second = 0
    running.finish()
    assert busy


def test_a_new_source_takes_over_a_range_from_a_slow_one(engine):
    """A peer that is added in mid-download takes over the running request of a slow peer.

    A small model is one request, so the new source's speed would otherwise never be measured.
    """
    files = {"f": CONTENT[: 4 * SEGMENT]}
    slow = MemorySource(engine.clock, files, name="slow", bytes_per_second=SEGMENT / 100)
    running = engine.start(*entries(files), steer=from_peers(slow))
    engine.clock.advance(3)
    running.transfer.use([slow, MemorySource(engine.clock, files, name="fast")], origin=False)
    running.finish()
    assert engine.clock.monotonic() <= 10


def test_a_peer_that_fails_is_replaced_by_the_origin(engine: EngineHarness) -> None:
    hub = hub_of(engine, ONE)
    peer = MemorySource(engine.clock, ONE, streams=1)
    peer.silent_from = SEGMENT * 7 + 5
    engine.start(*entries(ONE), steer=from_peers(peer)).finish()
    assert min(wanted.start for wanted in hub.asked) == peer.silent_from


def test_without_an_origin_the_transfer_fails_with_its_last_peer(engine: EngineHarness) -> None:
    engine.origin = lambda: None
    fault = engine.start(
        *entries(ONE), steer=from_peers(MemorySource(engine.clock, WRONG))
    ).outcome()
    assert isinstance(fault, AttemptError)
    assert fault.reason is FailureReason.SOURCE_UNAVAILABLE
    assert str(fault).startswith("no node holds")


def test_a_failed_origin_does_not_end_what_a_peer_can_finish(engine: EngineHarness) -> None:
    hub_of(engine, WRONG)
    peer = MemorySource(engine.clock, ONE)
    peer.prefixes["f"] = 0
    running = engine.start(*entries(ONE), steer=with_origin(peer))
    engine.clock.advance(1)
    peer.prefixes.clear()
    running.transfer.wake()
    running.finish()
    assert engine.counted == {ByteSource.HUB: 0, ByteSource.PEER: len(CONTENT)}


def test_a_corrupt_file_from_two_sources_is_fetched_again_from_one(engine: EngineHarness) -> None:
    """A second mismatch then identifies the faulty source, so an honest peer is never dropped."""
    liar = MemorySource(engine.clock, WRONG, name="liar", bytes_per_second=SEGMENT * 2)
    honest = MemorySource(engine.clock, ONE, name="honest", bytes_per_second=SEGMENT)
    failed: dict[Source, AttemptError] = {}

    def steer(transfer: Transfer) -> None:
        transfer.use([liar, honest], origin=False)
        while not transfer.wait():
            failed.update(transfer.take_failures())

    engine.start(*entries(ONE), steer=steer).finish()
    assert {source: fault.reason for source, fault in failed.items()} == {
        liar: FailureReason.INTEGRITY_MISMATCH
    }
    assert engine.received_bytes == len(CONTENT)


def test_a_restarted_file_changes_source_when_withheld_from_the_origin(
    engine: EngineHarness,
) -> None:
    hub_of(engine, WRONG).silent_from = 9
    engine.fetch_fault(*entries(ONE))
    hub = hub_of(engine, ONE, speed=SEGMENT)
    running = engine.start(*entries(ONE), steer=with_origin())
    while not any(wanted.start == 0 for wanted in hub.asked):
        engine.clock.advance(0.1)
    running.transfer.use([MemorySource(engine.clock, ONE)], origin=True, withheld={"f"})
    running.finish()
    assert engine.content("f") == CONTENT


def test_any_error_of_the_store_ends_the_transfer(
    engine: EngineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(IncomingFile, "hexdigest", Mock(side_effect=MemoryError))
    hub_of(engine, ONE)
    assert isinstance(engine.start(*entries(ONE)).outcome(), MemoryError)


def test_wrong_bytes_of_an_earlier_attempt_are_not_the_origins_fault(engine: EngineHarness) -> None:
    hub_of(engine, WRONG).silent_from = SEGMENT + 9
    assert engine.fetch_fault(*entries(ONE)).reason is FailureReason.SOURCE_UNAVAILABLE
    assert engine.resumable(*entries(ONE)) == SEGMENT + 9
    hub = hub_of(engine, ONE)
    engine.fetch(*entries(ONE))
    assert hub.asked[0].start == SEGMENT + 9
    assert engine.content("f") == CONTENT


def test_cancellation_keeps_what_has_arrived_in_order(engine: EngineHarness) -> None:
    hub_of(engine, ONE).silent_from = SEGMENT * 3 + 7
    running = engine.start(*entries(ONE))
    engine.clock.advance(1)
    running.cancellation.cancel()
    eventually(lambda: running.done, "the end without the clock")
    assert isinstance(running.fault, AttemptError)
    assert running.fault.reason is FailureReason.CANCELED
    assert engine.resumable(*entries(ONE)) == SEGMENT * 3 + 7


def test_a_source_that_is_down_is_not_asked_for_every_file(engine: EngineHarness) -> None:
    """With eight parallel requests, a download from a silent hub fails after trying eight files."""
    files = dict.fromkeys(map(str, range(100)), b"x")
    hub = hub_of(engine, files)
    hub.silent_from = 0
    engine.fetch_fault(*entries(files))
    assert len({wanted.entry for wanted in hub.asked}) == 8


def test_a_defect_on_a_stream_reaches_the_attempt(engine: EngineHarness) -> None:
    hub_of(engine, {})
    assert isinstance(engine.start(*entries(ONE)).outcome(), KeyError)


def test_a_defect_in_choosing_ends_only_its_own_transfer(engine: EngineHarness) -> None:
    broken = MemorySource(engine.clock, ONE)
    broken.prefixes["f"] = None  # type: ignore[assignment]
    hub_of(engine, {"g": CONTENT}, speed=SEGMENT)
    other = engine.start(entry("g", CONTENT))
    assert isinstance(engine.start(*entries(ONE), steer=from_peers(broken)).outcome(), TypeError)
    other.finish()
