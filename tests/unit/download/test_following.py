"""The requests for files that a peer is still downloading, and requests with large buffers."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from gpustack_delivery.download.following import TOP_UPS, WINDOW_SECONDS
from gpustack_delivery.download.limits import Budget
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.download.transfer import Transfer
from gpustack_delivery.store.incoming.writer import AppendOnlyFile
from spec_tests.waiting import eventually
from tests.unit.download.harness import PIECE, EngineHarness, MemorySource, entry, pattern


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[EngineHarness]:
    with closing(EngineHarness(tmp_path, concurrency=8)) as harness:
        yield harness


@contextmanager
def following(
    engine: EngineHarness, files: int, pieces: int
) -> Iterator[tuple[MemorySource, Transfer]]:
    """Start to download from a peer that has one byte of each file, and finish on exit."""
    peer = MemorySource(engine.clock, {f"{n:03}": pattern(pieces * PIECE, n) for n in range(files)})
    peer.prefixes = dict.fromkeys(peer.files, 1)
    running = engine.start(
        *(entry(*file) for file in peer.files.items()),
        steer=lambda transfer: (transfer.use([peer], origin=False), transfer.wait()),
    )
    eventually(lambda: engine.received_bytes == files and not running.transfer.requests, "a start")
    peer.asked.clear()
    try:
        yield peer, running.transfer
    finally:
        peer.bytes_per_second = 0
        announce(peer, running.transfer, pieces * PIECE)
        running.finish()
    assert engine.files == peer.files


def announce(peer: MemorySource, transfer: Transfer, offset: int) -> None:
    peer.prefixes = dict.fromkeys(peer.files, offset)
    transfer.wake()


@pytest.mark.parametrize("files", [TOP_UPS, 64])
def test_requests_do_not_grow_with_the_files_in_flight(engine: EngineHarness, files: int) -> None:
    with following(engine, files, 1) as (peer, transfer):
        for poll in range(10):
            announce(peer, transfer, 2 + poll)
            engine.clock.advance(WINDOW_SECONDS)
        assert len(peer.asked) <= 11 * TOP_UPS
        assert len({wanted.entry for wanted in peer.asked}) == files


def test_announced_bytes_are_requested_within_two_seconds(engine: EngineHarness) -> None:
    with following(engine, 200, 1) as (peer, transfer):
        announce(peer, transfer, 2)
        engine.clock.advance(2)
        eventually(lambda: len(peer.asked) == 200, "a request for each file")


@pytest.mark.parametrize(("pieces", "announced"), [(1, 1), (6, 5)])
def test_the_end_of_a_file_and_a_long_range_do_not_wait(
    engine: EngineHarness, pieces: int, announced: int
) -> None:
    with following(engine, 20, pieces) as (peer, transfer):
        announce(peer, transfer, announced * PIECE)
        eventually(lambda: len({wanted.entry for wanted in peer.asked}) == 20, "no clock is needed")


@pytest.mark.parametrize(
    ("seconds", "new_pieces", "streams"),
    [(1, 3, 1), (1, 16, 4), (5, 16, 1), (15, 40, 4)],
    ids=["level", "outpaced", "a burst", "far behind"],
)
def test_only_a_downstream_peer_that_is_behind_reads_one_file_on_several_streams(
    engine: EngineHarness, seconds: int, new_pieces: int, streams: int
) -> None:
    with following(engine, 1, 50) as (peer, transfer):
        peer.bytes_per_second = 4 * PIECE
        announce(peer, transfer, 2 * PIECE)
        engine.clock.advance(seconds)
        announce(peer, transfer, (2 + new_pieces) * PIECE)
        engine.clock.advance(0.1)
        assert len(peer.open_now) == streams


def test_a_large_buffer_is_filled_and_written_as_one(
    engine: EngineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = []
    append = AppendOnlyFile.append
    content = pattern(41 * PIECE + 5)
    monkeypatch.setattr(
        AppendOnlyFile,
        "append",
        lambda file, facts: (sizes.append(len(facts)), append(file, facts)),
    )
    engine.scheduler = Scheduler(engine.clock, piece_bytes=PIECE, buffer_pieces=4)
    engine.origin = lambda: MemorySource(engine.clock, {"f": content}, name="", streams=1)
    engine.fetch(entry("f", content))
    assert engine.content("f") == content
    assert sizes == [PIECE] + [4 * PIECE] * 10 + [5]  # the first piece measures the source


def test_large_buffers_leave_fewer_streams_within_a_memory_limit() -> None:
    assert Budget.of(64, 2 << 20, 512 << 20, buffer_pieces=4).streams == 10


@pytest.mark.parametrize(("speed", "limit"), [(PIECE / 4, 0), (0, 2 * PIECE)])
def test_large_buffers_do_not_lengthen_slow_requests(
    engine: EngineHarness, speed: float, limit: int
) -> None:
    """Requests to a slow or throttled hub stay small, even if the buffers could hold more.

    During a long request, peers would see so few new bytes that they suspect a stall.
    """
    content = pattern(40 * PIECE)
    hub = MemorySource(engine.clock, {"f": content}, name="", streams=8, bytes_per_second=speed)
    engine.scheduler = Scheduler(engine.clock, piece_bytes=PIECE, buffer_pieces=4)
    engine.origin = lambda: hub
    engine.scheduler.change(concurrency=8, bytes_per_second=limit)
    engine.fetch(entry("f", content))
    assert {wanted.end - wanted.start for wanted in hub.asked} == {PIECE}
