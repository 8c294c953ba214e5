"""Tests that the manual clock stops at each deadline, and waits there until threads are idle."""

import threading

import pytest

from emulator.clock import ManualClock, SystemClock
from spec_tests.waiting import eventually


class Sleeper:
    """A thread that sleeps on a clock repeatedly, and records each time that it wakes."""

    def __init__(
        self, clock: ManualClock, log: list[tuple[str, float]], name: str, period: float
    ) -> None:
        self._clock = clock
        self._log = log
        self._name = name
        self._period = period
        self._condition = threading.Condition()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name=name)
        self._thread.start()

    def _run(self) -> None:
        due = self._clock.monotonic() + self._period
        with self._condition:
            while not self._stopped:
                if (left := due - self._clock.monotonic()) > 0:
                    self._clock.wait(self._condition, left)
                    continue
                self._log.append((self._name, self._clock.monotonic()))
                due += self._period

    def stop(self) -> None:
        with self._condition:
            self._stopped = True
            self._condition.notify_all()
        self._thread.join()


def test_advance_stops_at_every_deadline_in_order() -> None:
    clock = ManualClock()
    log = list[tuple[str, float]]()
    sleepers = [Sleeper(clock, log, "three", 3.0), Sleeper(clock, log, "two", 2.0)]
    clock.wait_idle()
    clock.advance(6.5)
    for sleeper in sleepers:
        sleeper.stop()
    assert log == [("two", 2.0), ("three", 3.0), ("two", 4.0), ("three", 6.0), ("two", 6.0)]
    assert clock.monotonic() == 6.5


def test_a_woken_thread_that_notifies_another_is_waited_for() -> None:
    """Time does not advance until every thread in a chain of notifications has run."""
    clock = ManualClock()
    log: list[tuple[str, float]] = []
    links = [threading.Condition() for _ in range(5)]
    passed = [False] * 5

    def link(index: int) -> None:
        with links[index]:
            while not passed[index]:
                clock.wait(links[index], 1.0 if index == 0 else None)
                passed[index] = passed[index] or (index == 0 and clock.monotonic() >= 1.0)
        log.append((f"link {index}", clock.monotonic()))
        if index + 1 < len(links):
            with links[index + 1]:
                passed[index + 1] = True
                links[index + 1].notify_all()

    threads = [threading.Thread(target=link, args=(index,)) for index in range(5)]
    for thread in threads:
        thread.start()
    clock.wait_idle()
    other: list[tuple[str, float]] = []
    late = Sleeper(clock, other, "late", 1.5)
    clock.wait_idle()
    clock.advance(10.0)
    late.stop()
    for thread in threads:
        thread.join()
    assert log == [(f"link {index}", 1.0) for index in range(5)]
    assert len(other) == 6


def test_a_thread_the_clock_has_never_seen_is_waited_for() -> None:
    """Time does not advance while a thread that never waits on the clock is still working."""
    clock = ManualClock()
    handed = threading.Event()
    log = list[float]()

    def outside() -> None:
        handed.wait()
        total = sum(index * index for index in range(400_000))
        log.append(clock.monotonic() + 0 * total)

    worker = threading.Thread(target=outside)
    worker.start()
    due = threading.Condition()

    def inside() -> None:
        with due:
            while clock.monotonic() < 1.0:
                clock.wait(due, 1.0 - clock.monotonic())
        handed.set()

    waker = threading.Thread(target=inside)
    waker.start()
    later: list[tuple[str, float]] = []
    clock.wait_idle()
    sleeper = Sleeper(clock, later, "later", 1.25)
    clock.wait_idle()
    clock.advance(100.0)
    sleeper.stop()
    waker.join()
    worker.join()
    assert log == [1.0]


def test_a_busy_thread_does_not_block_the_clock() -> None:
    """`advance` continues after `idle_timeout_seconds` although a thread stays busy."""
    clock = ManualClock(idle_timeout_seconds=0.05)
    stop = threading.Event()

    def spin() -> None:
        while not stop.is_set():
            pass

    busy = threading.Thread(target=spin)
    busy.start()
    clock.advance(5.0)
    stop.set()
    busy.join()
    assert clock.monotonic() == 5.0


def test_a_notification_ends_a_wait_without_moving_time() -> None:
    """Waiting without a deadline ends only by notification."""
    clock = ManualClock(start=1000.0)
    condition = threading.Condition()
    seen: list[float] = []

    def wait() -> None:
        with condition:
            clock.wait(condition, None)
        seen.append(clock.now())

    thread = threading.Thread(target=wait)
    thread.start()
    clock.wait_idle()
    clock.advance(60.0)
    assert seen == []
    with condition:
        condition.notify_all()
    thread.join()
    assert seen == [1060.0]


def test_a_wakeup_is_pending_from_the_notification_until_the_thread_runs() -> None:
    """This fails on a Python that has changed the private queue of `threading.Condition`."""
    clock = ManualClock()
    condition = threading.Condition()

    def wait() -> None:
        with condition:
            clock.wait(condition, None)

    thread = threading.Thread(target=wait, daemon=True)
    thread.start()
    eventually(clock.asleep, "the thread waits")
    with condition:
        assert not clock.has_pending_wakeups()
        condition.notify_all()
        assert clock.has_pending_wakeups()
    thread.join()
    assert not clock.has_pending_wakeups()


def test_zero_timeout_returns_at_once() -> None:
    condition = threading.Condition()
    with condition:
        ManualClock().wait(condition, 0)
        ManualClock().wait(condition, -1)
        SystemClock().wait(condition, 0)
        SystemClock().wait(condition, -1)


def test_advancing_by_a_negative_time_is_an_error() -> None:
    with pytest.raises(ValueError, match="does not go back"):
        ManualClock().advance(-1)


def test_a_system_clock_wait_times_out_and_accepts_a_huge_timeout() -> None:
    clock = SystemClock()
    condition = threading.Condition()
    with condition:
        clock.wait(condition, 0.001)
    done: list[bool] = []

    def wait_for_years() -> None:
        with condition:
            while not done:
                clock.wait(condition, 1e12)

    thread = threading.Thread(target=wait_for_years)
    thread.start()
    with condition:
        done.append(True)
        condition.notify_all()
    thread.join()
