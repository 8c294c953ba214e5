"""Bytes downloaded twice after the plugin is killed."""

import random
import re
from typing import Any, Final

from spec_tests.waiting import eventually
from tests.performance.bench import Bench
from tests.performance.builds import SETTINGS_STREAMS
from tests.performance.rows import RESUME, MeasuredRow
from tests.performance.scenarios import ONE_FILE, serve_scenario
from tests.performance.testbed import MIB, ServedModel, Testbed, start_testbed

_MOST_MIB: Final = 64.0 + 128.0
"""The most that may be downloaded twice: one checkpoint interval plus the unhashed read-ahead."""
_RANGE: Final = re.compile(r"bytes=(\d+)-(\d+)")


def after_kill(bench: Bench) -> list[MeasuredRow]:
    """Measure the bytes downloaded twice when the plugin is killed at a random point."""
    build = bench.build.with_streams(SETTINGS_STREAMS)
    with bench.scratch() as folder, start_testbed(build) as testbed:
        model = serve_scenario(testbed, ONE_FILE, folder / "source", bench.scale)
        again = [_redownloaded_mib(testbed, model) for _ in bench.each("resume")]
    return [RESUME.compare(again, [_MOST_MIB] * len(again))]


def _redownloaded_mib(testbed: Testbed, model: ServedModel) -> float:
    """Kill and restart the plugin during a download, and return the MiB that it requests again."""
    plugin, log = testbed.plugin, testbed.world.hub.requests
    ((size, _),) = model.source.files.values()
    log.clear()
    plugin.start()
    call = plugin.call(model)
    plugin.begin(call)
    limit = size * random.uniform(0.2, 0.8)  # noqa: S311 - any moment
    eventually(lambda: _sent(log) > limit, "the download reaches the kill point")
    plugin.kill()
    eventually(lambda: not log.in_flight, "the killed plugin's requests end")
    sent = _sent(log)
    log.clear()
    plugin.start()
    plugin.mount(call)
    requested = _requested(log)
    plugin.unmount(call)
    plugin.stop()
    plugin.clear()
    return (requested - (size - sent)) / MIB


def _sent(log: Any) -> int:
    return sum(entry.sent_bytes for entry in log.entries(host="cdn"))


def _requested(log: Any) -> int:
    spans = (_RANGE.fullmatch(entry.range) for entry in log.entries(host="cdn", method="GET"))
    return sum(int(span[2]) - int(span[1]) + 1 for span in spans if span)
