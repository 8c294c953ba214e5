"""A hub whose connections get 64 MiB/s after 100 ms, with all sizes divided as a piece's is."""

import itertools
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from gpustack_delivery.decisions.node import streams
from gpustack_delivery.store.workers import PIECE_BYTES
from tests.unit.download.harness import PIECE, EngineHarness, MemorySource, entry

pytestmark = pytest.mark.slow


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EngineHarness]:
    for name in ("MODEST_MEMORY_BYTES", "MODEST_BYTES_PER_SECOND"):
        monkeypatch.setattr(streams, name, getattr(streams, name) * PIECE // PIECE_BYTES)
    with closing(EngineHarness(tmp_path, concurrency=64)) as harness:
        yield harness


@pytest.mark.parametrize("shards", [4, 14])
def test_a_node_is_near_its_full_speed_after_four_seconds(engine, shards):
    files = {f"shard-{number}": bytes([number]) * PIECE * 2000 for number in range(shards)}
    hub = MemorySource(engine.clock, files, name="", streams=64, bytes_per_second=32 * PIECE)
    hub.answer_seconds = 0.1
    engine.origin = lambda: hub
    running = engine.start(*itertools.starmap(entry, files.items()))
    engine.clock.advance(3.5)
    before = hub.sent_bytes
    engine.clock.advance(1)
    running.cancellation.cancel()
    running.outcome()
    assert hub.sent_bytes - before > 40 * hub.bytes_per_second
