"""The buffers and threads that all downloads share."""

import errno
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import DiskError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.store.checks.judging import INTACT
from gpustack_delivery.store.incoming.buffers import QUEUED_BUFFERS, READER_PIECES, Buffers
from gpustack_delivery.store.incoming.file import IncomingFile
from gpustack_delivery.store.incoming.writer import AppendOnlyFile
from gpustack_delivery.store.workers import HASHERS, PIECE_BYTES, Pool, Workers
from spec_tests.waiting import eventually
from tests.unit.store.ingesting import PIECE, Folder, noise


@pytest.fixture
def workers(tmp_path: Path) -> Workers:
    return Folder(tmp_path, {}).workers


def lend(workers: Workers, count: int, size_bytes: int) -> list[weakref.ref[memoryview]]:
    """Take buffers from the pool and give them back; return weak references to them."""
    buffers = [workers.buffers.take(size_bytes) for _ in range(count)]
    for buffer in buffers:
        workers.buffers.give_back(buffer)
    return [weakref.ref(buffer) for buffer in buffers]


def test_buffers_are_reused_while_downloads_run_and_freed_after_the_last(workers: Workers) -> None:
    with workers.used():
        lent = lend(workers, 64, PIECE_BYTES) + lend(workers, 64, PIECE_BYTES)
        assert all(buffer() is not None for buffer in lent)
        assert len({id(buffer()) for buffer in lent}) == 64
    assert all(buffer() is None for buffer in lent)


def test_spare_buffers_never_exceed_the_peak_memory_in_use(workers: Workers) -> None:
    with workers.used():
        lent = [one for n in (1, 2, 32, 4, 1) for one in lend(workers, 8 * n, PIECE_BYTES // n)]
        views = (buffer() for buffer in lent)
        kept = {id(view): len(view) for view in views if view}
        assert sum(kept.values()) == 8 * PIECE_BYTES


def test_many_small_files_wait_for_a_slow_hash(tmp_path, monkeypatch):
    folder = Folder(tmp_path, {f"f{n}": noise(2 * PIECE, n) for n in range(20)})
    go_on = threading.Event()
    hash_next = IncomingFile.hash_next
    buffers = folder.workers.buffers
    monkeypatch.setattr(IncomingFile, "hash_next", lambda file: go_on.wait(20) and hash_next(file))
    with ThreadPoolExecutor(1) as reader:
        files = reader.submit(folder.complete)
        eventually(lambda: buffers._waiting and buffers._queued >= READER_PIECES)
        assert buffers._queued == READER_PIECES
        go_on.set()
        assert files.result() == folder.files


def test_spare_buffers_are_freed_when_a_download_has_slowed_down() -> None:
    clock = Mock(monotonic=Mock(return_value=0.0))
    workers = Mock(buffers=Buffers(clock))
    lent = lend(workers, 64, PIECE_BYTES)
    for second in range(1, 7):
        clock.monotonic.return_value = second
        lend(workers, 3, PIECE_BYTES)
    assert sum(buffer() is not None for buffer in lent) == 3


@pytest.mark.parametrize(("readers", "buffers_lent"), [(1, 2), (8, 16), (64, 63 + QUEUED_BUFFERS)])
def test_few_buffers_are_queued_while_the_hash_stands_still(readers, buffers_lent):
    """If hashing stalls, the pool lends two buffers per downloading thread, or fewer.

    The chart's memory request relies on this limit.
    """
    buffers = Buffers(Mock(monotonic=lambda: 0.0, wait=Mock(side_effect=BlockingIOError)))
    held = []
    together = threading.Barrier(readers, timeout=60)

    def read(number):
        with buffers.reading():
            held.append(buffers.take(1))
            together.wait()
            with suppress(BlockingIOError):
                pieces = 0 if number else 10 * readers
                for _ in range(pieces):
                    buffers.note_queued()
                    held.append(buffers.take(1))
            together.wait()

    with ThreadPoolExecutor(readers) as pool:
        list(pool.map(read, range(readers)))
    assert len(held) == buffers_lent


def test_a_failed_download_leaves_no_memory_queued(tmp_path, monkeypatch):
    folder = Folder(tmp_path, {"f": noise(3 * PIECE)})
    monkeypatch.setattr(AppendOnlyFile, "append", Mock(side_effect=OSError(errno.EIO, "")))
    with folder.open() as ingest:
        with pytest.raises(DiskError):
            folder.send(ingest, "f")
        assert folder.workers.buffers._queued == 0


def test_a_download_with_many_tasks_does_not_starve_another_in_the_thread_pool():
    pool = Pool("test", 1, SystemClock())
    go_on = threading.Event()
    order = []
    pool.submit(go_on.wait)
    for owner in "aaaab":
        pool.submit(partial(order.append, owner), owner)
    go_on.set()
    eventually(lambda: len(order) == 5)
    pool.end_threads()
    assert "".join(order) == "abaaa"


def test_hashing_whole_files_again_holds_up_no_other_download(tmp_path, monkeypatch):
    slow = Folder(tmp_path / "slow", {f"f{n}": b"x" for n in range(HASHERS + 1)})
    other = Folder(tmp_path / "other", {"f": noise(3 * PIECE)})
    go_on = threading.Event()
    begun = []
    other.workers = slow.workers
    slow.complete()

    def slow_compare(*_, **__):
        begun.append(1)
        assert go_on.wait(20)
        return INTACT

    monkeypatch.setattr("gpustack_delivery.store.ingest.compare", slow_compare)
    with ThreadPoolExecutor(1) as attempt:
        offsets = attempt.submit(slow.offsets)
        eventually(lambda: len(begun) == HASHERS)
        assert other.complete() == other.files
        assert len(begun) == HASHERS
        go_on.set()
        assert offsets.result() == {}
