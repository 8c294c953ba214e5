"""Compares a plugin that has the chart's default values with hf_xet, the hub's own client.

The cases at full size need a large machine. For a small one, a *scaled* case divides every size and
every rate by the same number, in the hub and in both clients, while delays and timers stay. Its
seconds are those of the full size on a node whose link and cores keep up.
"""

import hashlib
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Final

from gpustack_delivery.host.memory import node_memory_bytes
from tests.performance import fast_hub, scaled
from tests.performance.bench import OURS, Bench
from tests.performance.contenders import DeliveryRun, HubRepository, snapshot
from tests.performance.downloads import empty
from tests.performance.rows import XET, MeasuredRow, Row
from tests.performance.testbed import MIB, start_testbed

_SCALED: Final = 128
_TERM_BYTES: Final = 60 * MIB  # nearly a whole xorb, as in a model that shares nothing with others
_COMPRESSED: Final = 0.87
"""What Xet sends for a byte of bf16 weights. Our hub sends that much faster instead."""
_WITHOUT_SHA: Final = ("env", "OPENSSL_ia32cap=:~0x20000000")
"""Makes OpenSSL hash as on an x86 CPU without SHA extensions. hf_xet computes no SHA-256."""
_NODE_MEMORY_BYTES: Final = 256e9
# These are the defaults of hf_xet 1.8, which derives its buffers from the node's memory.
_XET_SIZES: Final = {
    "CLIENT_AC_MIN_BYTES_REQUIRED_FOR_ADJUSTMENT": 20e6,
    "CLIENT_AC_MIN_REFERENCE_TRANSMISSION_SIZE": 1e6,
    "CLIENT_AC_MAX_REFERENCE_TRANSMISSION_SIZE": 64e6,
    "RECONSTRUCTION_MIN_RECONSTRUCTION_FETCH_SIZE": 256e6,
    "RECONSTRUCTION_MAX_RECONSTRUCTION_FETCH_SIZE": 8e9,
    "RECONSTRUCTION_MIN_PREFETCH_BUFFER": 1e9,
    "RECONSTRUCTION_DOWNLOAD_BUFFER_PERFILE_SIZE": _NODE_MEMORY_BYTES / 64,
    "RECONSTRUCTION_DOWNLOAD_BUFFER_SIZE": _NODE_MEMORY_BYTES / 16,
    "RECONSTRUCTION_DOWNLOAD_BUFFER_LIMIT": _NODE_MEMORY_BYTES / 4,
}


@dataclass(frozen=True, slots=True)
class Case:
    """A model, a hub and a node, all at their full size.

    Args:
        mib_per_second: the rate of each connection, or 0 for no limit.
        delay_ms: the time before each response.
        divisor: what sizes and rates are divided by.
        disk_mib_per_second: the rate of a scaled node's disk, or 0 if that keeps up.
        prefix: a wrapper command for the plugin.
    """

    name: str
    title: str
    shards: int = 4
    gigabytes: int = 17
    mib_per_second: int = 64
    delay_ms: int = 100
    divisor: int = 1
    disk_mib_per_second: int = 0
    prefix: Sequence[str] = ()

    @property
    def hub_flags(self) -> Mapping[str, object]:
        rate = self.mib_per_second * MIB / self.divisor
        return {
            "rate": rate,
            "xet-rate": rate / _COMPRESSED,
            "delay": f"{self.delay_ms}ms",
            "term-bytes": _TERM_BYTES // self.divisor,
        }


CASES: Final = (
    Case("full size, 4 shards", "17 GB in 4 shards"),
    Case("full size, 14 shards", "60 GB in 14 shards", 14, 60),
    Case("full size, one file", "17 GB in one file", 1),
    Case("full size, no limit", "17 GB in 4 shards, near hub", mib_per_second=0, delay_ms=5),
    Case("full size, no SHA", "17 GB in 4 shards, SHA extensions masked", prefix=_WITHOUT_SHA),
    Case("xet, 4 shards", "17 GB in 4 shards", divisor=_SCALED),
    Case("xet, 14 shards", "60 GB in 14 shards", 14, 60, divisor=_SCALED),
    Case("xet, one file", "50 GB in one file, without the time to hash it", 1, 50, divisor=_SCALED),
    Case(
        "xet, slow disk", "17 GB onto a disk of 125 MiB/s", divisor=_SCALED, disk_mib_per_second=125
    ),
)


def delivery(case: Case, bench: Bench) -> list[MeasuredRow]:
    """Time a model's download by the plugin and by hf_xet, from one hub."""
    size_bytes = int(case.gigabytes * 10**9 * bench.scale) // case.divisor
    if 2 * size_bytes > node_memory_bytes():
        bench.not_run(f"{case.title} needs {2 * size_bytes / 1e9:.0f} GB of memory")
        return []
    if not shutil.which(fast_hub.COMPILER):
        bench.not_run(f"the hub needs {fast_hub.COMPILER}")
        return []
    if case.disk_mib_per_second:
        bench = replace(bench, rounds=1)  # the disk determines the time
    prefix = case.prefix
    if case.divisor > 1:
        disk = case.disk_mib_per_second * MIB // case.divisor
        prefix = (*prefix, sys.executable, scaled.__file__, str(case.divisor), str(disk))
    with (
        bench.scratch() as folder,
        start_testbed(bench.build, prefix=prefix) as testbed,
        fast_hub.serve(folder, case.shards, size_bytes // case.shards, case.hub_flags) as source,
    ):
        testbed.plugin.node.disk.resize(max(2 * size_bytes, 1 << 30))
        model = testbed.resolved("model", source)
        sides: dict[str, Callable[[], DeliveryRun]] = {OURS: lambda: testbed.plugin.deliver(model)}
        if bench.other_tools:
            sides[XET] = lambda: download(source, folder / "destination", case.divisor)
        runs = bench.compare(case.name, sides, seconds_of=lambda run: run.seconds)
    return _rows(case, size_bytes, runs)


def _rows(case: Case, size_bytes: int, runs: Mapping[str, list[DeliveryRun]]) -> list[MeasuredRow]:
    ours = runs[OURS]
    if XET not in runs:
        return [Row(case.title, "s", tracked=True).median_of([run.seconds for run in ours])]

    def compare(name: str, unit: str, value: Callable[[DeliveryRun], float]) -> MeasuredRow:
        row = Row(name, unit, f"{XET} {version('hf_xet')}")
        return row.compare(list(map(value, ours)), list(map(value, runs[XET])))

    seconds = compare(case.title, "s", lambda run: run.seconds)
    if case.divisor > 1:  # what a process costs by itself is not divided
        return [seconds]
    return [
        seconds,
        compare(f"{case.title}: CPU", "s per GB", lambda run: run.cpu_seconds / size_bytes * 1e9),
        compare(f"{case.title}: peak memory", "MiB", lambda run: run.peak_mib),
    ]


def download(source: HubRepository, destination: Path, divisor: int = 1) -> DeliveryRun:
    """Measure `snapshot_download` with hf_xet, whose sizes are divided for a scaled case.

    Raises:
        RuntimeError: it wrote wrong bytes, which it never notices.
    """
    sizes = _XET_SIZES if divisor > 1 else {}
    variables = {f"HF_XET_{name}": str(int(size / divisor)) for name, size in sizes.items()}

    def check(path: str) -> None:
        (file,) = destination.glob(f"models--*/snapshots/*/{path}")
        with file.open("rb") as content:
            if hashlib.file_digest(content, "sha256").hexdigest() != source.files[path][1]:
                raise RuntimeError(f"hf_xet wrote a wrong {path}: correct fast_hub.go")

    with empty(destination), ThreadPoolExecutor() as threads:
        run = snapshot(source, destination, xet=variables)
        list(threads.map(check, source.files))
    return run
