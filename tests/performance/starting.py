"""Plugin startup time with many and with few cached trees."""

import hashlib
import io
import time
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.host.linux import KernelDisk, SystemClock
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.trees import Trees
from gpustack_delivery.store.workers import Workers
from tests.performance.bench import OURS, Bench
from tests.performance.rows import START, MeasuredRow
from tests.performance.testbed import PluginProcess, start_testbed

_MANY: Final = 1000
_FEW: Final = 10
_FILES: Final = 10


def to_ready(bench: Bench) -> list[MeasuredRow]:
    """Compare the plugin's time to readiness with 1,000 cached trees and with 10."""
    with start_testbed(bench.build) as testbed:

        def start_with(trees: int) -> float:
            _publish(testbed.plugin.node.cache_root, trees)
            seconds = _start(testbed.plugin)
            testbed.plugin.clear()
            return seconds

        sides = {OURS: lambda: start_with(_MANY), START.peer: lambda: start_with(_FEW)}
        return [START.compare(*bench.compare("start", sides).values())]


def _start(plugin: PluginProcess) -> float:
    """Return the seconds from process start to readiness."""
    plugin.start()
    ready = time.clock_gettime(time.CLOCK_BOOTTIME)
    seconds = ready - plugin.started()
    plugin.stop()
    return seconds


def _publish(cache: Path, trees: int) -> None:
    """Fill the cache with published trees of small files."""
    disk = KernelDisk()
    root = CacheRoot(cache, disk)
    root.open()
    published = Trees(root, disk, SystemClock())
    workers = Workers(disk, SystemClock())
    for number in range(trees):
        content = b"%d" % number
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        entries = [ManifestEntry(f"{index}.json", len(content), digest) for index in range(_FILES)]
        with Ingest(root.partial / f"{number}", Manifest.of(entries), workers) as ingest:
            for entry in entries:
                ingest.copy(entry, io.BytesIO(content).readinto)
            published.publish(ingest.seal(published_at=0.0))
    root.close()
