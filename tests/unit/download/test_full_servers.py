"""A server's limit of connections is found once, and not anew for each file of a model."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.download.responses import RetryableError
from gpustack_delivery.download.sampling import Sampler
from gpustack_delivery.download.transfer import Transfer
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.net.rate_limits import Exceeded
from tests.unit.download.harness import PIECE, EngineHarness, MemorySource, entry, pattern
from tests.unit.download.test_throttle import ONE_FILE, ModestHub, streams_that_it_took

FILES = {f"shard-{number}": pattern(PIECE * 20, number) for number in range(36)}


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[EngineHarness]:
    with closing(EngineHarness(tmp_path, concurrency=24)) as harness:
        yield harness


def test_a_server_that_asks_for_a_pause_is_not_tried_with_every_file(engine: EngineHarness) -> None:
    hub = ModestHub(engine, FILES)
    hub.admit_only(4)
    hub.refusal = lambda: RetryableError("HTTP 503", 60.0, status=503)
    streams_that_it_took(engine, FILES)
    assert hub.refused < len(FILES) / 2


def test_connections_that_are_left_waiting_do_not_hold_up_every_file(engine: EngineHarness) -> None:
    hub = ModestHub(engine, FILES)
    hub.ignores = lambda: len(hub.open_now) >= 12
    assert streams_that_it_took(engine, FILES) > 6


def test_a_server_that_declares_its_limit_costs_no_pause(engine: EngineHarness) -> None:
    hub = ModestHub(engine, FILES)
    hub.admit_only(4)
    hub.refusal = lambda: RetryableError("HTTP 429", 60.0, status=429, limit=Exceeded.OPEN_REQUESTS)
    assert streams_that_it_took(engine, FILES) > 0.7 * 4
    assert hub.refused < len(FILES) / 2


def test_an_origin_that_is_tried_anew_keeps_its_limit(engine: EngineHarness) -> None:
    hub = ModestHub(engine, FILES)
    hub.admit_only(4)
    idle_peer = MemorySource(engine.clock, FILES)
    idle_peer.prefixes = dict.fromkeys(FILES, 0)
    refusal = hub.refusal
    refused = []

    def steer(transfer: Transfer) -> None:
        transfer.use([idle_peer], origin=True, optional=True)
        transfer.wait(8)
        hub.refuses = lambda _: True
        hub.refusal = lambda: AttemptError(FailureReason.SOURCE_UNAVAILABLE)
        while not transfer.origin_failed or transfer.reads_origin():
            transfer.wait(0.1)
        hub.refusal = refusal
        hub.admit_only(4)
        refused.append(hub.refused)
        transfer.use((), origin=True)
        transfer.wait(1)
        refused.append(hub.refused)

    engine.start(*(entry(*file) for file in FILES.items()), steer=steer).finish()
    assert refused[1] - refused[0] <= 2


def test_a_proof_of_access_gets_its_turn_at_a_full_server(engine: EngineHarness) -> None:
    engine.scheduler.change(concurrency=64, bytes_per_second=0)
    hub = ModestHub(engine, ONE_FILE)
    hub.admit_only(4)
    file = entry("f", ONE_FILE["f"])
    running = engine.start(file)
    engine.clock.advance(5)
    sample = Sampler(hub, engine.scheduler, engine.clock, Cancellation(), tenant="other")
    with ThreadPoolExecutor(1) as pool:
        sampled = pool.submit(sample, file, 0, 100)
        while not sampled.done():
            engine.clock.advance(0.5)
    assert sampled.result() == ONE_FILE["f"][:100]
    assert not running.done
    running.cancellation.cancel()
    running.outcome()
