"""Files of all sizes are downloaded over few HTTP connections, and none is left open."""

import threading

import pytest

from gpustack_delivery.errors import FailureReason
from spec_tests.waiting import eventually
from tests.unit.download.harness import (
    PIECE,
    SEGMENT,
    Serve,
    entry,
    files_of,
    pattern,
)
from tests.unit.fakes import open_files
from tests.unit.origin import ReceivedRequest, ResponseWriter


@pytest.mark.parametrize("algorithm", ["sha256", "gitsha1"])
@pytest.mark.parametrize(
    "size", [0, 1, PIECE - 1, PIECE, PIECE + 1, PIECE * 8, PIECE * 8 + 1, SEGMENT * 12 + 17]
)
def test_file_of_any_size_arrives(serve: Serve, algorithm: str, size: int) -> None:
    content = pattern(size)
    engine, origin = serve(files_of({"x": content}))
    engine.url_of = lambda _: f"{origin.url}/x"
    engine.fetch(entry("a/b c.bin", content, algorithm))
    assert engine.content("a/b c.bin") == content
    assert engine.received_bytes == size
    assert min(len(origin.seen), 2) == min(-(-size // (PIECE * 8)), 2)


def test_first_segment_is_requested_alone(serve: Serve) -> None:
    content = pattern(SEGMENT * 8)
    asked: list[int] = []
    may_answer = threading.Event()

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        asked.append(seen.byte_range[0])
        may_answer.wait()
        wire.respond_range(seen, content)

    engine, _ = serve(handler)
    running = engine.start(entry("big", content))
    try:
        eventually(lambda: asked, "the first request")
        engine.clock.wait_idle()
        assert asked == [0]
    finally:
        may_answer.set()
        running.finish()
    assert len(asked) >= 8


def test_small_files_share_few_connections(serve: Serve) -> None:
    files = {f"d{i % 7}/f{i}": pattern(i * 3, i) for i in range(1, 300)}
    engine, origin = serve(files_of(files))
    engine.fetch(*(entry(path, content, "gitsha1") for path, content in files.items()))
    assert {path: engine.content(path) for path in files} == files
    assert len(origin.seen) == len(files)
    assert origin.connections <= engine.scheduler.budget.streams


def test_files_are_closed_afterwards(serve: Serve) -> None:
    content = pattern(SEGMENT * 6)
    engine, _ = serve(files_of({"big": content, "wrong": content[::-1]}))
    engine.fetch(entry("big", content))
    fault = engine.fetch_fault(entry("wrong", content))
    assert fault.reason is FailureReason.INTEGRITY_MISMATCH
    assert not [path for path in open_files().values() if str(engine.root) in path]
