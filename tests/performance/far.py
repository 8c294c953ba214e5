"""Benchmarks against a realistic hub, with high latency and a rate limit on each connection.

The network is the bottleneck and not the CPU, so these results carry over to a large node.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from emulator.http_server import Request, Response
from emulator.hubs.broken_bodies import Stall
from emulator.hubs.gate import Gate
from emulator.hubs.replies import HubReply
from emulator.hubs.wrong_answers import HubDelay, UnconditionalFault
from gpustack_delivery.download.locations import SMALL_FILE_BYTES
from spec_tests.waiting import eventually, pause
from tests.performance import slow_sync
from tests.performance.bench import OURS, Bench
from tests.performance.contenders import (
    aria2_command,
    aria2_hashed_bytes_per_second,
    timed_download,
)
from tests.performance.downloads import empty
from tests.performance.rows import PEAK, MeasuredRow, Row
from tests.performance.scenarios import Scenario, serve_scenario
from tests.performance.testbed import MIB, ServedModel, Testbed, start_testbed

_ARIA2: Final = "aria2c, sha-256, as many connections"
_DEFAULT_CONCURRENCY: Final = 8
_STEP_BYTES: Final = 512 << 10
_CREDIT_SECONDS: Final = 0.05  # that a connection may catch up after the hub was late
_SYNC_SECONDS: Final = 0.02
_SETTLED_SECONDS: Final = 2.0


@dataclass(frozen=True)
class _Link(UnconditionalFault):
    """A hub fault that delays a response, and then sends its body at a limited rate."""

    seconds: float
    bytes_per_second: int

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        gate.wait(self.seconds)
        headers = [*reply.headers, ("Content-Length", str(reply.length))]
        return Response(reply.status, headers, self._body(reply))

    def _body(self, reply: HubReply) -> Iterator[bytes]:
        due, end = time.monotonic(), reply.start + reply.length
        for start in range(reply.start, end, _STEP_BYTES):
            size = min(_STEP_BYTES, end - start)
            due = max(due, time.monotonic() - _CREDIT_SECONDS) + size / self.bytes_per_second
            pause(max(due - time.monotonic(), 0))
            yield from reply.content.pieces(start, size)


@dataclass(frozen=True, slots=True)
class FarHub:
    """A benchmark case: a model's file count and size, and the hub's latency and rate limits."""

    name: str
    count: int
    file_mib: int
    first_byte_seconds: float
    connections: int
    mib_per_second: int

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
        files = Scenario(self.name, self.count, self.file_mib * MIB, tls=False, limits={})
        with bench.scratch() as folder, start_testbed(prefix=prefix) as testbed:
            model = serve_scenario(testbed, files, folder / "source", bench.scale)
            testbed.world.stand_in.reconfigure(
                testbed.plugin.node.name,
                lambda spec: spec["download"].update(concurrency=self.connections),
            )
            faults = testbed.world.hub.faults
            faults.add(_Link(self.first_byte_seconds, self.mib_per_second * MIB), at="cdn")
            faults.add(HubDelay(self.first_byte_seconds), at="any")
            yield testbed, model, folder


SHARDS: Final = FarHub("far shards", 8, 192, 0.1, 8, 30)
HUBS: Final = (
    SHARDS,
    FarHub("far file", 1, 1536, 0.1, 8, 30),
    FarHub("far wide", 32, 64, 0.2, 32, 10),
)
_MANY: Final = FarHub("far streams", 30, 64, 0.1, 64, 10)


def delivery(hub: FarHub, bench: Bench) -> list[MeasuredRow]:
    """Compare the download time with aria2's; measure memory and `/resolve/` requests per file."""
    asked: list[float] = []
    peaks: list[float] = []
    with hub.served(bench) as (testbed, model, folder):
        log = testbed.world.hub.requests

        def ours() -> float:
            log.clear()
            run = testbed.plugin.deliver(model)
            asked.append(len(log.entries("*/resolve/*", host="hub")) / hub.count)
            peaks.append(run.peak_mib)
            return run.seconds

        def theirs() -> float:
            split = max(1, hub.connections // hub.count)
            limits = [f"-j{min(hub.count, hub.connections)}", f"-x{split}", f"-s{split}"]
            with empty(folder / "destination") as destination:
                command = aria2_command(model.source, destination, verify=True)
                return timed_download(model.source, [*command, *limits]).seconds

        least = model.source.size_bytes / (hub.connections * hub.mib_per_second * MIB)
        # aria2 hashes on one core after its download, which may take longer than the links.
        with bench.scratch() as samples:
            usual = least + model.source.size_bytes / aria2_hashed_bytes_per_second(samples)
        seconds = bench.compare(hub.name, {OURS: ours, "aria2c": theirs}, links_seconds=usual)
    large = model.source.size_bytes / hub.count > SMALL_FILE_BYTES
    most_mib = PEAK.at_most if hub.connections <= _DEFAULT_CONCURRENCY else None
    return [
        Row(str(hub), "s", _ARIA2, at_most=0.8).compare(*seconds.values()),
        Row(str(hub), "s", "what the links allow").compare(seconds[OURS], [least] * bench.rounds),
        Row("requests to /resolve/", "per file", at_most=1 if large else 2).max_of(asked),
        Row(PEAK.name, PEAK.unit, at_most=most_mib).max_of(peaks),
    ]


def streams(bench: Bench) -> list[MeasuredRow]:
    """Count the requests and files that the plugin opens at concurrency 64 while the hub stalls."""
    with _MANY.served(bench) as (testbed, model, _):
        hub, plugin = testbed.world.hub, testbed.plugin
        hub.faults.clear()
        hub.faults.add(_Held(), at="cdn")
        plugin.start()
        plugin.begin(plugin.call(model))
        seen = -1
        while seen != (seen := hub.requests.in_flight) or not seen:
            pause(_SETTLED_SECONDS)
        files = {entry.path for entry in hub.requests.entries(host="cdn")}
        plugin.stop()
    least = _MANY.connections if bench.scale == 1 else None  # small files have too few ranges
    return [
        Row("open at concurrency 64, 30 shards", "requests", at_least=least).max_of([seen]),
        Row("in flight, each with its own hash", "files", at_least=16).max_of([len(files)]),
    ]


class _Held(UnconditionalFault):
    """A hub fault that sends the headers, and stalls before the body."""

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        return Stall(offset=reply.start).apply(request, reply, gate)


def beside_a_trickle(bench: Bench) -> list[MeasuredRow]:
    """Measure a small model's delay while a very slow download uses the whole concurrency limit."""
    shards = Scenario("trickle", _DEFAULT_CONCURRENCY, 4 * MIB, tls=False, limits={})
    one_file = Scenario("small", 1, MIB, tls=False, limits={})
    with bench.scratch() as folder, start_testbed() as testbed:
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
        pairs = bench.compare("trickle", sides).values()
    row = Row("a small model beside a source that trickles, minus alone", "s", at_most=5)
    return [row.median_of([beside - alone for beside, alone in zip(*pairs, strict=True)])]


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
