"""Latency and throughput of cache-hit mounts, idle and during downloads.

The CSI client is a separate process, so it does not share the GIL with the hub or the benchmark.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from statistics import median, quantiles
from typing import Any, Final

from spec_tests.observe import PublishCall
from tests.performance import free_memory
from tests.performance.bench import Bench
from tests.performance.pods import baseline_start_seconds
from tests.performance.rows import (
    HIT,
    HIT_BUSY,
    HIT_P99,
    HIT_RATE,
    HIT_SHARE,
    HIT_THROTTLED,
    MeasuredRow,
)
from tests.performance.scenarios import ONE_FILE, SMALL, serve_scenario
from tests.performance.testbed import PluginProcess, ServedModel, start_testbed

_PODS: Final = 110  # kubelet's default maxPods
_CYCLES: Final = 300
_CONCURRENCY: Final = 8
_BANDWIDTH: Final = 150 << 20  # about 1 Gbit/s, which does not saturate the CPU


def latency(bench: Bench) -> list[MeasuredRow]:
    """Time mounts of one published model, idle and while a large one is downloaded."""
    if not bench.other_tools:
        return _while_idle(bench)
    full, throttled, pod_starts = [], [], []
    with bench.scratch() as folder, start_testbed(bench.build) as testbed:
        small = serve_scenario(testbed, SMALL, folder / "small")
        large = serve_scenario(testbed, ONE_FILE, folder / "large", bench.scale)
        for _ in bench.each("hits"):
            if seconds := bench.host_network.submit(baseline_start_seconds).result():
                pod_starts.append(seconds * 1000)
            full.append(_round(testbed.plugin, small, large))
            testbed.limit(_BANDWIDTH)
            throttled.append(_round(testbed.plugin, small, large))
            testbed.limit(0)
    medians, idle, busy, rates = zip(*full, strict=True)
    _, idle_throttled, busy_throttled, _ = zip(*throttled, strict=True)
    found = [HIT.median_of(medians), HIT_P99.median_of(idle), HIT_BUSY.compare(busy, idle)]
    if pod_starts:
        found.append(HIT_SHARE.compare(busy, pod_starts))
    else:
        bench.not_run("the comparison with a Pod's start needs the cluster of `make cluster`")
    return [
        *found,
        HIT_THROTTLED.compare(busy_throttled, idle_throttled),
        HIT_RATE.median_of(rates),
    ]


def _while_idle(bench: Bench) -> list[MeasuredRow]:
    """Measure only the median, which is all that is compared between releases."""
    with bench.scratch() as folder, start_testbed(bench.build) as testbed:
        calls = _start_with(testbed.plugin, serve_scenario(testbed, SMALL, folder / "small"))
        with _kubelet(testbed.plugin) as kubelet:
            return [HIT.median_of([median(kubelet.cycle(calls)) for _ in bench.each("hits")])]


def _start_with(plugin: PluginProcess, model: ServedModel) -> list[PublishCall]:
    """Start a plugin, let it download a model, and return the calls of a node full of Pods."""
    plugin.start()
    calls = [plugin.call(model, f"pod-{number}") for number in range(_PODS)]
    plugin.mount(calls[0])
    plugin.unmount(calls[0])
    return calls


def _round(
    plugin: PluginProcess, small: ServedModel, large: ServedModel
) -> tuple[float, float, float, float]:
    """Measure mounts of a cached model.

    Return their p50 and p99 while idle and their p99 during a download, in ms, and the mounts per
    second.
    """
    calls = _start_with(plugin, small)
    download = plugin.call(large)
    with _kubelet(plugin) as kubelet:
        idle = kubelet.cycle(calls)
        free_memory.touch(large.source.size_bytes)
        busy = kubelet.cycle(calls, background=lambda: plugin.mount(download))
        seconds = kubelet.call_all("publish", calls)
        kubelet.call_all("unpublish", calls)
    plugin.unmount(download)
    plugin.stop()
    plugin.clear()
    return median(idle), _p99(idle), _p99(busy), _PODS / seconds


def _p99(milliseconds: Sequence[float]) -> float:
    return quantiles(milliseconds, n=100)[98]


class _Kubelet:
    """Controls the `tests.performance.kubelet` subprocess."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def cycle(
        self, calls: Sequence[PublishCall], background: Callable[[], None] = lambda: None
    ) -> list[float]:
        """Mount and unmount repeatedly while `background` runs; return mount latencies in ms."""
        self._send(do="cycle", calls=_wire(calls), least=_CYCLES)
        background()
        self._send(do="stop")
        return [seconds * 1000 for seconds in self._receive()]

    def call_all(self, do: str, calls: Sequence[PublishCall]) -> float:
        """Publish or unpublish all volumes concurrently, as `do` says; return the seconds taken."""
        self._send(do=do, calls=_wire(calls), threads=_CONCURRENCY)
        return float(self._receive())

    def _send(self, **request: Any) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()

    def _receive(self) -> Any:
        assert self._process.stdout is not None
        return json.loads(self._process.stdout.readline())


def _wire(calls: Sequence[PublishCall]) -> list[dict[str, Any]]:
    return [
        {"volume": call.volume_id, "target": str(call.target), "context": dict(call.context)}
        for call in calls
    ]


@contextmanager
def _kubelet(plugin: PluginProcess) -> Iterator[_Kubelet]:
    command = [sys.executable, "-m", "tests.performance.kubelet", str(plugin.socket)]
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:  # noqa: S603 - our own module
        yield _Kubelet(process)
        process.communicate("{}\n")
