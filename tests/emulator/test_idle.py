"""Tests how the emulator detects that all threads are idle."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from emulator import idle
from emulator.clock import ManualClock
from emulator.idle import wait_until_idle

_TIMEOUT_SECONDS = 30.0
_QUIET_SECONDS = 0.05


def test_work_between_two_checks_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread that works between the idle checks, but sleeps during each, counts as busy."""
    bursts_left = [3]
    sleep = idle._sleep

    def burst() -> None:
        bursts_left[0] -= 1
        began = time.thread_time()
        while time.thread_time() - began < _QUIET_SECONDS / 10:
            pass

    def sleep_beside_a_burst(seconds: float) -> None:
        if seconds == _QUIET_SECONDS and bursts_left[0]:
            worker.submit(burst).result()
        sleep(seconds)

    monkeypatch.setattr(idle, "_sleep", sleep_beside_a_burst)
    with ThreadPoolExecutor(1) as worker:
        assert wait_until_idle(
            lambda: False, timeout_seconds=_TIMEOUT_SECONDS, quiet_seconds=_QUIET_SECONDS
        )
    assert bursts_left == [0]


def test_a_thread_that_loses_the_cpu_before_it_releases_its_condition_is_not_idle(monkeypatch):
    """A thread that is preempted as it begins to wait counts as busy: it still holds its lock."""
    clock = ManualClock(idle_timeout_seconds=0.2)
    condition = threading.Condition()
    preempted = threading.Event()
    scheduled = threading.Event()
    release = condition._release_save
    state = idle._state

    def release_late():
        preempted.set()
        scheduled.wait(_TIMEOUT_SECONDS)
        return release()

    def wait():
        with condition:
            clock.wait(condition, None)

    def state_on_a_busy_machine(task):
        return b"R" if task.endswith(f"/{thread.native_id}") else state(task)

    condition._release_save = release_late
    thread = threading.Thread(target=wait)
    thread.start()
    monkeypatch.setattr(idle, "_state", state_on_a_busy_machine)
    try:
        assert preempted.wait(_TIMEOUT_SECONDS)
        assert not clock.wait_idle()
    finally:
        scheduled.set()
        with condition:
            asleep = clock.asleep()
            condition.notify_all()
        thread.join()
    assert asleep == {thread.native_id}


def test_the_wait_continues_while_the_busy_callback_is_true() -> None:
    left = [3]

    def busy() -> bool:
        left[0] -= 1
        return left[0] > 0

    assert wait_until_idle(busy, timeout_seconds=_TIMEOUT_SECONDS)
    assert left[0] <= 0


def test_the_wait_returns_false_on_timeout() -> None:
    assert not wait_until_idle(lambda: True, timeout_seconds=0.01)
