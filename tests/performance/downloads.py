"""Download time, CPU and memory, compared with other clients on the same server.

In each round every client downloads once, in random order, to an empty tmpfs. One scenario also
compares the plugin's CPU time with the lower bound from `floors`.
"""

import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.performance import free_memory
from tests.performance.bench import OURS, Bench
from tests.performance.builds import SETTINGS_STREAMS
from tests.performance.contenders import CONTENDERS, DeliveryRun, HubRepository
from tests.performance.rows import CPU, PEAK, PEAK_BY_SIZE, MeasuredRow, Row
from tests.performance.scenarios import ONE_FILE, Scenario, random_file, serve_scenario
from tests.performance.testbed import MIB, start_testbed

_FLOORS = "floors"
_QUARTER = 256 * MIB
_SHAPES = (2000, 1 << 10), (400, MIB), (160, 6 * MIB), (30, 32 * MIB), (1, 1024 * MIB)
_REQUESTED_MIB = 320
_MODEST_BYTES_PER_SECOND = 500e6


def delivery(scenario: Scenario, bench: Bench) -> list[MeasuredRow]:
    """Compare the plugin's download time with other clients', and measure its CPU and memory."""
    tools = CONTENDERS if bench.other_tools else ()
    peers = [peer for peer in tools if not (peer.one_file and scenario.count > 1)]
    for peer in peers:
        if peer.missing:
            bench.not_run(f"{peer.name} needs {', '.join(peer.missing)}")
    with bench.scratch() as folder, start_testbed(bench.build) as testbed:
        files = scenario.build(folder / "source", bench.scale)
        model = testbed.model("model", folder / "source", files, tls=scenario.tls)
        contenders: dict[str, Callable[[], DeliveryRun]] = {
            OURS: lambda: testbed.plugin.deliver(model)
        }
        for peer in peers:
            if not peer.missing:
                contenders[peer.name] = _runner(peer.deliver, model.source, folder)
        if scenario is ONE_FILE:
            contenders[_FLOORS] = lambda: _floors(model.source, folder)
        runs = bench.compare(scenario.name, contenders, seconds_of=lambda run: run.seconds)
    return _results(scenario, model.source.size_bytes, runs)


def memory(bench: Bench) -> list[MeasuredRow]:
    """Compare the plugin's peak memory for models of 1 GiB and 256 MiB, with eight streams."""
    peaks: dict[int, list[float]] = {4 * _QUARTER: [], _QUARTER: []}
    build = bench.build.with_streams(SETTINGS_STREAMS)
    with bench.scratch() as folder, start_testbed(build) as testbed:
        models = {}
        for size in peaks:
            name = "0.safetensors"
            source = folder / str(size)
            files = {name: (size, random_file(source / name, size))}
            models[size] = testbed.model(f"model-{size}", source, files)
        for _ in bench.each("memory"):
            for size, model in random.sample(sorted(models.items()), k=len(models)):
                peaks[size].append(testbed.plugin.deliver(model).peak_mib)
    return [PEAK_BY_SIZE.compare(peaks[4 * _QUARTER], peaks[_QUARTER])]


def memory_by_shape(bench: Bench) -> list[MeasuredRow]:
    """Measure the plugin's peak memory for small, middling and large files from a fast hub."""
    found = []
    for count, size in _SHAPES:
        name = f"{PEAK.name}, {count} x {size >> 10:,} KiB"
        shape = Scenario(name, count, size, tls=False)
        with bench.scratch() as folder, start_testbed(bench.build) as testbed:
            model = serve_scenario(testbed, shape, folder / "source", bench.scale)
            runs = [testbed.plugin.deliver(model) for _ in bench.each(name)]
        most_mib = _most_mib(model.source.size_bytes, [run.seconds for run in runs])
        found.append(Row(name, PEAK.unit, at_most=most_mib).max_of([run.peak_mib for run in runs]))
    return found


def _results(
    scenario: Scenario, size_bytes: int, runs: dict[str, list[DeliveryRun]]
) -> list[MeasuredRow]:
    ours = runs.pop(OURS)
    found = []
    if floors := runs.pop(_FLOORS, None):
        floor = [run.cpu_seconds for run in floors]
        found.append(CPU.compare([run.cpu_seconds for run in ours], floor))
    seconds = [run.seconds for run in ours]
    if not runs:
        found.append(Row(scenario.name, "s", tracked=True).median_of(seconds))
    for peer, theirs in runs.items():
        row = Row(scenario.name, "s", peer)
        found.append(row.compare(seconds, [run.seconds for run in theirs]))
    if scenario.large:
        row = Row(f"{scenario.name}: CPU", "CPU s per GiB")
        found.append(row.median_of([run.cpu_seconds * (1 << 30) / size_bytes for run in ours]))
    peak = Row(f"{scenario.name}: {PEAK.name}", PEAK.unit, at_most=_most_mib(size_bytes, seconds))
    found.append(peak.max_of([run.peak_mib for run in ours]))
    return found


def _most_mib(size_bytes: int, seconds: Sequence[float]) -> int:
    """Return the memory that the manual promises for a download of this speed."""
    if size_bytes / min(seconds) < _MODEST_BYTES_PER_SECOND:
        return _REQUESTED_MIB
    node_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // MIB
    return _REQUESTED_MIB + node_mib // 20


def _runner(
    deliver: Callable[[HubRepository, Path], DeliveryRun], source: HubRepository, folder: Path
) -> Callable[[], DeliveryRun]:
    def run() -> DeliveryRun:
        with empty(folder / "destination") as destination:
            return deliver(source, destination)

    return run


def _floors(source: HubRepository, folder: Path) -> DeliveryRun:
    ((path, (size, _)),) = source.files.items()
    command = [sys.executable, "-m", "tests.performance.floors", source.file_url(path), str(size)]
    free_memory.touch(size)
    done = subprocess.run(  # noqa: S603 - our own module
        [*command, str(folder / "floor")], stdout=subprocess.PIPE, text=True, check=True
    )
    return DeliveryRun(0.0, float(json.loads(done.stdout)))


@contextmanager
def empty(folder: Path) -> Iterator[Path]:
    """Create a folder and remove it on exit."""
    folder.mkdir()
    try:
        yield folder
    finally:
        shutil.rmtree(folder)
