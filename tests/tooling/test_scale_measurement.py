"""The measurement of one worker with many nodes."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from emulator.clock import ManualClock
from tests.performance.scale import process


def test_silence_before_the_wait_does_not_make_a_worker_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ManualClock()
    monkeypatch.setattr(process, "time", clock)
    worker = process.WorkerProcess(Mock(), "")
    clock.advance(process.QUIET_SECONDS)

    def until(is_idle: Callable[[], bool], _: str) -> None:
        while not is_idle():
            clock.advance(1)

    monkeypatch.setattr(worker, "until", until)
    started = clock.monotonic()
    worker.wait_idle()
    assert clock.monotonic() - started == process.QUIET_SECONDS
