"""Benchmarks against a realistic hub, with high latency and a rate limit on each connection.

The network is the bottleneck and not the CPU, so these results carry over to a large node.
"""

import math
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from emulator.http_server import Request, Response
from emulator.hubs.gate import Gate
from emulator.hubs.replies import HubReply
from emulator.hubs.wrong_answers import HubDelay, UnconditionalFault
from gpustack_delivery.download.locations import SMALL_FILE_BYTES
from spec_tests.waiting import eventually, pause
from tests.performance import floors, slow_sync
from tests.performance.bench import OURS, Bench
from tests.performance.builds import SETTINGS_STREAMS
from tests.performance.contenders import (
    DeliveryRun,
    aria2_command,
    aria2_hashed_bytes_per_second,
    timed_download,
)
from tests.performance.downloads import empty
from tests.performance.rows import PEAK, MeasuredRow, Row
from tests.performance.scenarios import Scenario, serve_scenario
from tests.performance.testbed import MIB, ServedModel, Testbed, start_testbed

_ARIA2: Final = "aria2c, sha-256, as many connections"
_BOUND: Final = "what links and cores allow"
_STEPS_PER_SECOND: Final = 40
_SAMPLE_BYTES: Final = 128 * MIB
_CREDIT_SECONDS: Final = 0.05  # that a connection may catch up after the hub was late
_SYNC_SECONDS: Final = 0.02
_TRICKLE_SECONDS: Final = 5


@dataclass(frozen=True)
class Link(UnconditionalFault):
    """A hub fault that delays a response, and then sends its body at a limited rate."""

    seconds: float
    bytes_per_second: float

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        gate.wait(self.seconds)
        headers = [*reply.headers, ("Content-Length", str(reply.length))]
        return Response(reply.status, headers, self._body(reply))

    def _body(self, reply: HubReply) -> Iterator[bytes]:
        due, end = time.monotonic(), reply.start + reply.length
        step = int(self.bytes_per_second / _STEPS_PER_SECOND)
        for start in range(reply.start, end, step):
            size = min(step, end - start)
            due = max(due, time.monotonic() - _CREDIT_SECONDS) + size / self.bytes_per_second
            pause(max(due - time.monotonic(), 0))
            yield from reply.content.pieces(start, size)


@dataclass(frozen=True, slots=True)
class FarHub:
    """A benchmark case: a model's file count and size, the hub's limits, and that of our time."""

    name: str
    count: int
    file_mib: int
    first_byte_seconds: float
    connections: int
    mib_per_second: int
    most_of_bound: float

    def __str__(self) -> str:
        return (
            f"{self.count} x {self.file_mib} MiB, first byte after "
            f"{self.first_byte_seconds * 1000:.0f} ms, {self.connections} x "
            f"{self.mib_per_second} MiB/s"
        )

    @contextmanager
    def served(
        self, bench: Bench, prefix: Sequence[str] = ()
    ) -> Iterator[tuple[Testbed, ServedModel, Path]]:
        """Yield a testbed whose hub has these limits, the served model, and a scratch folder."""
        files = Scenario(self.name, self.count, self.file_mib * MIB, tls=False)
        build = bench.build.with_streams(self.connections)
        with bench.scratch() as folder, start_testbed(build, prefix=prefix) as testbed:
            model = serve_scenario(testbed, files, folder / "source", bench.scale)
            faults = testbed.world.hub.faults
            faults.add(Link(self.first_byte_seconds, self.mib_per_second * MIB), at="cdn")
            faults.add(HubDelay(self.first_byte_seconds), at="any")
            yield testbed, model, folder


SHARDS: Final = FarHub("far shards", 8, 192, 0.1, 8, 30, 1.3)
HUBS: Final = (
    SHARDS,
    FarHub("far file", 1, 1536, 0.1, 8, 30, 1.5),
    # Growing from eight streams to 32 costs about three seconds, which is half of this bound.
    FarHub("far wide", 32, 64, 0.2, 32, 10, 1.9),
)


def delivery(hub: FarHub, bench: Bench) -> list[MeasuredRow]:
    """Compare the download time with a bound and with aria2's; measure memory and requests."""
    with hub.served(bench) as (testbed, model, folder):
        log, size_bytes = testbed.world.hub.requests, model.source.size_bytes
        links_seconds = size_bytes / (hub.connections * hub.mib_per_second * MIB)
        runs: list[DeliveryRun] = []
        bounds: list[float] = []
        asked: list[float] = []

        def ours() -> float:
            log.clear()
            runs.append(run := testbed.plugin.deliver(model))
            asked.append(len(log.entries("*/resolve/*", host="hub")) / hub.count)
            bounds.append(max(links_seconds, _cores_seconds(hub, size_bytes, run, folder)))
            return run.seconds

        def theirs() -> float:
            split = max(1, hub.connections // hub.count)
            limits = [f"-j{min(hub.count, hub.connections)}", f"-x{split}", f"-s{split}"]
            with empty(folder / "destination") as destination:
                command = aria2_command(model.source, destination, verify=True)
                return timed_download(model.source, [*command, *limits]).seconds

        sides, usual = {OURS: ours}, math.inf
        if bench.other_tools:
            sides[_ARIA2] = theirs
            # aria2 hashes on one core after its download, which may take longer than the links.
            with bench.scratch() as samples:
                usual = links_seconds + size_bytes / aria2_hashed_bytes_per_second(samples)
        seconds = bench.compare(hub.name, sides, links_seconds=usual)
    large = size_bytes / hub.count > SMALL_FILE_BYTES
    most_mib = PEAK.at_most if hub.connections <= SETTINGS_STREAMS else None
    bounded = Row(str(hub), "s", _BOUND, at_most=hub.most_of_bound, tracked=True)
    rows = [
        bounded.compare([run.seconds for run in runs], bounds),
        Row("requests to /resolve/", "per file", at_most=1 if large else 2).max_of(asked),
        Row(PEAK.name, PEAK.unit, at_most=most_mib).max_of([run.peak_mib for run in runs]),
    ]
    if bench.other_tools:
        rows.insert(0, Row(str(hub), "s", _ARIA2).compare(seconds[OURS], seconds[_ARIA2]))
    return rows


def _cores_seconds(hub: FarHub, size_bytes: int, run: DeliveryRun, folder: Path) -> float:
    """Return the least time in which this machine's cores could now make a delivery.

    One core hashes each file. All cores share the hashing, the writing and the hub's own work.
    """
    piece, samples = memoryview(os.urandom(floors.PIECE_BYTES)), size_bytes / _SAMPLE_BYTES
    hashing = samples * floors.cpu_seconds(lambda: floors.hashing(piece, _SAMPLE_BYTES))
    writing = samples * floors.cpu_seconds(
        lambda: floors.writing(piece, folder / "sample", _SAMPLE_BYTES)
    )
    cores = len(os.sched_getaffinity(0))
    return max(hashing / hub.count, (hashing + writing + run.hub_cpu_seconds) / cores)


def beside_a_trickle(bench: Bench) -> list[MeasuredRow]:
    """Measure a small model's delay while a very slow download uses the whole concurrency limit."""
    shards = Scenario("trickle", SETTINGS_STREAMS, 4 * MIB, tls=False)
    one_file = Scenario("small", 1, MIB, tls=False)
    build = bench.build.with_streams(shards.count)
    with bench.scratch() as folder, start_testbed(build) as testbed:
        hub, plugin = testbed.world.hub, testbed.plugin
        slow = serve_scenario(testbed, shards, folder / "slow")
        small = serve_scenario(testbed, one_file, folder / "small")
        hub.faults.add(_Trickle(), at="cdn")

        def deliver(*, beside: bool) -> float:
            plugin.start()
            if beside:
                plugin.begin(plugin.call(slow, "slow"))
                eventually(lambda: hub.requests.in_flight >= shards.count, "all streams are held")
            started = plugin.begin(call := plugin.call(small))
            plugin.mount(call)
            seconds = time.monotonic() - started
            plugin.unmount(call)
            plugin.stop()
            plugin.clear()
            eventually(lambda: not hub.requests.in_flight, "the hub is idle")
            return seconds

        sides = {OURS: lambda: deliver(beside=True), "alone": lambda: deliver(beside=False)}
        beside, alone = bench.compare("trickle", sides).values()
    baseline = f"alone, plus the {_TRICKLE_SECONDS} s that the scheduler may wait"
    row = Row("a small model beside a source that trickles", "s", baseline, at_most=1)
    return [row.compare(beside, [seconds + _TRICKLE_SECONDS for seconds in alone])]


class _Trickle(UnconditionalFault):
    """A hub fault that sends responses of more than 1 MiB at 2 KiB/s."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        def body() -> Iterator[bytes]:
            for start in range(reply.start, reply.start + reply.length, 512):
                pause(0.25 if reply.length > MIB else 0)
                yield from reply.content.pieces(start, min(512, reply.start + reply.length - start))

        return Response(
            reply.status, [*reply.headers, ("Content-Length", str(reply.length))], body()
        )


def slow_disk(bench: Bench) -> list[MeasuredRow]:
    """Compare the download time with and without a delay of 20 ms in every fsync."""
    with bench.scratch() as folder:
        delay = folder / "seconds"
        with SHARDS.served(bench, (sys.executable, slow_sync.__file__, str(delay))) as served:
            testbed, model, _ = served

            def deliver(seconds: float) -> float:
                delay.write_text(str(seconds), "ascii")
                return testbed.plugin.deliver(model).seconds

            sides = {OURS: lambda: deliver(_SYNC_SECONDS), "tmpfs": lambda: deliver(0)}
            pairs = bench.compare("far disk", sides).values()
    return [Row(f"{SHARDS}, fsync of 20 ms", "s", "tmpfs", at_most=1.15).compare(*pairs)]
