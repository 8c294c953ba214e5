"""The work queue: one reconcile per key at a time, delays, retries and shutdown."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gpustack_delivery.errors import ConflictError, DeliveryError, NotFoundError, UnreachableError
from gpustack_delivery.kube.controller import Controller, Reconcile, read_failures
from gpustack_delivery.kube.informer import Key
from spec_tests.waiting import eventually
from tests.unit.fakes import ManualClock, SteppedClock

A: Key = ("ns", "a")
B: Key = ("ns", "b")


class RecordingObserver:
    """A controller's observer that records whether each reconcile failed."""

    def __init__(self) -> None:
        self.reconciles: list[tuple[str, bool]] = []

    def reconciled(self, controller: str, seconds: float, *, failed: bool) -> None:
        """Record a reconcile."""
        self.reconciles.append((controller, failed))


@contextmanager
def running(reconcile: Reconcile, clock: ManualClock, threads: int = 2) -> Iterator[Controller]:
    """Run a controller for the duration of the block."""
    controller = Controller("test", reconcile, clock, RecordingObserver(), threads=threads)
    controller.start()
    try:
        yield controller
    finally:
        controller.stop()


def test_every_key_is_reconciled_and_observed() -> None:
    seen: list[Key] = []
    observer = RecordingObserver()
    controller = Controller("test", seen.append, ManualClock(), observer, threads=2)
    controller.enqueue(A)
    controller.start()
    controller.enqueue(B)
    eventually(lambda: sorted(seen) == [A, B])
    controller.stop()
    assert observer.reconciles == [("test", False), ("test", False)]


def test_namespaces_take_turns() -> None:
    """A key does not wait behind the whole backlog of another namespace."""
    seen: list[Key] = []
    controller = Controller("test", seen.append, ManualClock(), RecordingObserver(), threads=1)
    controller.start([A, B, ("other", "a")])
    eventually(lambda: len(seen) == 3)
    controller.stop()
    assert seen == [A, ("other", "a"), B]


def test_a_key_is_never_reconciled_concurrently() -> None:
    """A key enqueued during its reconcile is reconciled exactly once more."""
    entered = threading.Event()
    release = threading.Event()
    lock = threading.Lock()
    active = [0, 0]  # now, most
    reconciles: list[Key] = []

    def reconcile(key: Key) -> None:
        with lock:
            active[0] += 1
            active[1] = max(active)
        reconciles.append(key)
        entered.set()
        release.wait()
        with lock:
            active[0] -= 1

    with running(reconcile, ManualClock(), threads=4) as controller:
        controller.enqueue(A)
        entered.wait()
        for _ in range(20):
            controller.enqueue(A)
        controller.enqueue(B)
        eventually(lambda: B in reconciles, "the other key's reconcile")
        release.set()
        eventually(lambda: reconciles.count(A) == 2, "the second reconcile")
    assert reconciles.count(A) == 2
    assert active[1] == 2  # A and B, never A and A


def test_the_shortest_of_several_delays_for_a_key_wins() -> None:
    seen: list[Key] = []
    clock = ManualClock()
    with running(seen.append, clock) as controller:
        controller.enqueue(A, 60)
        controller.enqueue(B, 10)
        controller.enqueue(A, 20)
        controller.enqueue(A, 90)
        clock.advance(10)
        eventually(lambda: seen == [B])
        clock.advance(10)
        eventually(lambda: seen == [B, A])
        clock.advance(200)
        controller.enqueue(B)
        eventually(lambda: len(seen) == 3)
    assert seen == [B, A, B]


def test_failures_back_off_exponentially() -> None:
    """The delay is capped at five minutes, and other keys are unaffected."""
    seen: list[Key] = []
    clock = SteppedClock()

    def reconcile(key: Key) -> None:
        seen.append(key)
        if key == A:
            if len(seen) % 2:
                raise RuntimeError("broken")
            raise UnreachableError("down", code=503)

    with running(reconcile, clock) as controller:
        controller.enqueue(A)
        for failures in range(1, 12):
            eventually(lambda failures=failures: len(seen) == failures)  # type: ignore[misc]
            clock.settle(2)
            longest = min(2.0 ** (failures - 1), 300)
            clock.advance(longest / 2 - 0.01)
            clock.settle(2)
            assert seen == [A] * failures, "it came too early"
            clock.advance(longest / 2 + 0.01)
        controller.enqueue(B)
        eventually(lambda: B in seen)


def test_retry_after_is_respected() -> None:
    times: list[float] = []
    clock = SteppedClock()

    def reconcile(_key: Key) -> None:
        times.append(clock.monotonic())
        raise UnreachableError("slow down", code=429, retry_after_seconds=120)

    with running(reconcile, clock) as controller:
        controller.enqueue(A)
        eventually(lambda: len(times) == 1)
        for seconds in (119, 1):
            clock.settle(2)
            clock.advance(seconds)
        eventually(lambda: times == [0, 120])


@pytest.mark.parametrize(
    "error", [NotFoundError("gone", code=404), ConflictError("moved on", code=409)]
)
def test_a_stale_cache_is_a_failure_only_when_repeated(
    error: DeliveryError, caplog: pytest.LogCaptureFixture
) -> None:
    """NotFound and Conflict count as failures from the second in a row."""
    clock = SteppedClock()
    observer = RecordingObserver()
    errors: list[DeliveryError | None] = [error, None, error, error, None]

    def reconcile(_key: Key) -> None:
        raised = errors.pop(0)
        if raised is not None:
            raise raised

    controller = Controller("test", reconcile, clock, observer, threads=1)
    controller.start()
    controller.enqueue(A)
    for left, asked in ((4, False), (3, False), (2, True), (1, False), (0, False)):
        if asked:
            controller.enqueue(A)
        eventually(lambda left=left: len(errors) == left)  # type: ignore[misc]
        clock.settle(1)
        clock.advance(2)
    controller.stop()
    assert [failed for _, failed in observer.reconciles] == [False, False, False, True, False]
    logged = [record for record in caplog.records if record.levelno >= logging.INFO]
    assert [record.levelname for record in logged] == ["WARNING"]


def test_stop_waits_for_running_reconciles() -> None:
    """The running reconcile finishes, and the queued one never starts."""
    entered = threading.Event()
    release = threading.Event()
    ended: list[Key] = []

    def reconcile(key: Key) -> None:
        entered.set()
        release.wait()
        ended.append(key)

    controller = Controller("test", reconcile, ManualClock(), RecordingObserver(), threads=1)
    controller.start()
    controller.enqueue(A)
    controller.enqueue(B)
    entered.wait()
    stopper = threading.Thread(target=controller.stop)
    stopper.start()
    eventually(lambda: controller._stopping)
    assert stopper.is_alive()
    release.set()
    stopper.join()
    assert len(ended) == 1


def test_stop_is_safe_before_start() -> None:
    Controller("test", lambda _key: None, ManualClock(), RecordingObserver()).stop()


@pytest.mark.parametrize("error", [UnreachableError("no response"), RuntimeError("a defect")])
def test_a_logged_failure_is_read_back(error: Exception, caplog: pytest.LogCaptureFixture) -> None:
    def reconcile(_key: Key) -> None:
        raise error

    with running(reconcile, ManualClock()) as controller:
        controller.enqueue(A)
        eventually(lambda: bool(caplog.records))
    record = caplog.records[0]
    line = f"2027-01-02T03:04:05Z {record.levelname} {record.name} {record.getMessage()}"
    (failure,) = read_failures(line)
    assert failure[:3] == ("2027-01-02T03:04:05Z", "test", "ns/a")
