"""Compares a plugin that has the chart's default values with hf_xet, the hub's own client.

No small machine receives 60 GB in seconds. So every size and every rate is divided by the same
number, in the hub and in both clients, while delays and timers stay. The seconds are then those
of the full size on a node whose link and cores keep up.
"""

import hashlib
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Final

from emulator.hubs.wrong_answers import HubDelay
from tests.performance import scaled
from tests.performance.bench import OURS, Bench
from tests.performance.contenders import HubRepository, snapshot
from tests.performance.downloads import empty
from tests.performance.far import Link
from tests.performance.rows import XET, MeasuredRow, Row
from tests.performance.scenarios import Scenario
from tests.performance.testbed import MIB, start_testbed
from tests.performance.xet_hub import XORBS, XetHub

DIVISOR: Final = 128
_FIRST_BYTE_SECONDS: Final = 0.1
_CONNECTION_BYTES_PER_SECOND: Final = 64 * MIB
_TERM_BYTES: Final = 60 * MIB  # nearly a whole xorb, as in a model that shares nothing with others
_COMPRESSED: Final = 0.87
"""What Xet sends for a byte of bf16 weights. Our hub sends that much faster instead."""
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
    """A model at its full size, and the rate of the node's disk, which is 0 if that keeps up."""

    name: str
    title: str
    shards: int
    gigabytes: int
    disk_mib_per_second: int = 0


CASES: Final = (
    Case("xet, 4 shards", "17 GB in 4 shards", 4, 17),
    Case("xet, 14 shards", "60 GB in 14 shards", 14, 60),
    Case("xet, one file", "50 GB in one file, without the time to hash it", 1, 50),
    Case("xet, slow disk", "17 GB onto a disk of 125 MiB/s", 4, 17, disk_mib_per_second=125),
)


def delivery(case: Case, bench: Bench) -> list[MeasuredRow]:
    """Time a model's download by the plugin and by hf_xet, from one hub."""
    if case.disk_mib_per_second:
        bench = replace(bench, rounds=1)  # the disk determines the time
    shard_bytes = case.gigabytes * 10**9 // case.shards // DIVISOR
    files = Scenario(case.name, case.shards, shard_bytes, tls=False)
    disk = case.disk_mib_per_second * MIB // DIVISOR
    prefix = (sys.executable, scaled.__file__, str(DIVISOR), str(disk))
    with (
        bench.scratch() as folder,
        start_testbed(bench.build, prefix=prefix) as testbed,
        XetHub(_TERM_BYTES // DIVISOR) as hub,
    ):
        source = folder / "source"
        testbed.use_hub(hub)
        model = testbed.model("model", source, files.build(source, bench.scale))
        rate = _CONNECTION_BYTES_PER_SECOND / DIVISOR
        hub.faults.add(Link(_FIRST_BYTE_SECONDS, rate), at="cdn")
        hub.faults.add(Link(_FIRST_BYTE_SECONDS, rate / _COMPRESSED), at=XORBS)
        hub.faults.add(HubDelay(_FIRST_BYTE_SECONDS), at="any")
        sides: dict[str, Callable[[], float]] = {
            OURS: lambda: testbed.plugin.deliver(model).seconds
        }
        if bench.other_tools:
            sides[XET] = lambda: download(hub, model.source, folder / "destination")
        seconds = bench.compare(case.name, sides)
    if not bench.other_tools:
        return [Row(case.title, "s", tracked=True).median_of(seconds[OURS])]
    row = Row(case.title, "s", f"{XET} {version('hf_xet')}")
    return [row.compare(seconds[OURS], seconds[XET])]


def download(hub: XetHub, source: HubRepository, destination: Path) -> float:
    """Return the seconds of `snapshot_download` with hf_xet.

    Raises:
        RuntimeError: it fell back to plain requests, or wrote wrong bytes, which it never notices.
    """
    variables = {f"HF_XET_{name}": str(int(size / DIVISOR)) for name, size in _XET_SIZES.items()}
    hub.requests.clear()
    with empty(destination):
        seconds = snapshot(source, destination, xet=variables).seconds
        for path, (_, sha256) in source.files.items():
            (file,) = destination.glob(f"models--*/snapshots/*/{path}")
            with file.open("rb") as content:
                if hashlib.file_digest(content, "sha256").hexdigest() != sha256:
                    raise RuntimeError(f"hf_xet wrote a wrong {path}: correct xet_hub.py")
    if hub.requests.entries(host="cdn"):
        raise RuntimeError("huggingface_hub did not use Xet: install hf_xet")
    return seconds
