"""Idle detection."""

from __future__ import annotations

import threading

from emulator.idle import wait_until_idle

_TIMEOUT_SECONDS = 30.0


def test_work_between_two_checks_is_detected() -> None:
    """A thread that works in short bursts is not idle between them."""
    pause, bursts = threading.Event(), list[int]()

    def work() -> None:
        for number in range(40):
            pause.wait(0.002)
            bursts.append(sum(range(20_000)) and number)

    worker = threading.Thread(target=work)
    worker.start()
    assert wait_until_idle(lambda: False, timeout_seconds=_TIMEOUT_SECONDS, quiet_seconds=0.05)
    assert len(bursts) == 40
    worker.join()


def test_busy_callback() -> None:
    """The process is not idle while `busy` is true."""
    left = [3]

    def busy() -> bool:
        left[0] -= 1
        return left[0] > 0

    assert wait_until_idle(busy, timeout_seconds=_TIMEOUT_SECONDS)
    assert left[0] <= 0


def test_timeout() -> None:
    """The wait returns False on timeout."""
    assert not wait_until_idle(lambda: True, timeout_seconds=0.01)
