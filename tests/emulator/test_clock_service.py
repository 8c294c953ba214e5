"""Tests a manual clock that several processes share, and that any of them can advance."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulator.clock import ManualClock
from emulator.clock_service import ClockService, RemoteClock

SLEEPER = """
import sys, threading
from pathlib import Path
from emulator.clock_service import RemoteClock

clock = RemoteClock(Path(sys.argv[1]))
period, condition, due = float(sys.argv[2]), threading.Condition(), clock.monotonic()
print("ready", flush=True)
for _ in range(int(sys.argv[3])):
    due += period
    with condition:
        while (left := due - clock.monotonic()) > 0:
            clock.wait(condition, left)
    print(f"{clock.monotonic():.1f}", flush=True)
clock.close()
"""


STOPPED = """
import signal, sys, threading
from pathlib import Path
from emulator.clock_service import RemoteClock

clock = RemoteClock(Path(sys.argv[1]))
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
waiter = threading.Thread(target=lambda: print(signal.sigwait([signal.SIGTERM]).name, flush=True))
waiter.start()
print("ready", flush=True)
waiter.join()
clock.close()
"""


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[ManualClock, Path]]:
    """Return a clock and the socket that it is served on."""
    clock = ManualClock()
    path = tmp_path / "clock"
    service = ClockService(clock, path).start()
    try:
        yield clock, path
    finally:
        service.stop()
    assert not path.exists()


def test_a_follower_meets_its_deadlines_exactly(served: tuple[ManualClock, Path]) -> None:
    """Threads of the clock's own process and of a connected one wake at their exact deadlines."""
    clock, path = served
    log: list[float] = []
    condition = threading.Condition()

    def here() -> None:
        for due in (1.5, 3.5):
            with condition:
                while (left := due - clock.monotonic()) > 0:
                    clock.wait(condition, left)
            log.append(clock.monotonic())

    thread = threading.Thread(target=here)
    thread.start()
    command = [sys.executable, "-c", SLEEPER, str(path), "1", "4"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:  # noqa: S603 - ours
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        clock.advance(2.2)
        assert [process.stdout.readline() for _ in range(2)] == ["1.0\n", "2.0\n"]
        assert log == [1.5]
        clock.advance(10)
        assert [process.stdout.readline() for _ in range(2)] == ["3.0\n", "4.0\n"]
    thread.join()
    assert log == [1.5, 3.5]
    assert clock.monotonic() == 12.2


RECEIVER = """
import sys, threading
from pathlib import Path
from emulator.clock_service import RemoteClock

clock, condition = RemoteClock(Path(sys.argv[1])), threading.Condition()
print("ready", flush=True)
sys.stdin.readline()
sum(range(3_000_000))
due = clock.monotonic() + 1
with condition:
    while (left := due - clock.monotonic()) > 0:
        clock.wait(condition, left)
print(clock.monotonic(), flush=True)
clock.close()
"""


def test_clock_waits_for_a_busy_follower(served: tuple[ManualClock, Path]) -> None:
    """Time stands still while a process that shares the clock is working on a message."""
    clock, path = served
    condition = threading.Condition()
    command = [sys.executable, "-c", RECEIVER, str(path)]
    with subprocess.Popen(  # noqa: S603 - ours
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        receiver = process.stdin

        def speak() -> None:
            with condition:
                while (left := 1.5 - clock.monotonic()) > 0:
                    clock.wait(condition, left)
            receiver.write("now\n")

        assert process.stdout.readline() == "ready\n"
        thread = threading.Thread(target=speak)
        thread.start()
        clock.advance(100)
        assert process.stdout.readline() == "2.5\n"
        thread.join()


def test_a_follower_can_advance_the_shared_clock(served: tuple[ManualClock, Path]) -> None:
    """A `RemoteClock` and the served clock show the same time after either is advanced."""
    clock, path = served
    clock.advance(5)
    remote = RemoteClock(path)
    try:
        assert remote.now() == clock.now()
        assert remote.monotonic() == 5.0
        remote.advance(7)
        assert clock.monotonic() == 12.0
        assert remote.monotonic() == 12.0
        with pytest.raises(ValueError, match="a clock does not go back"):
            remote.advance(-1)
    finally:
        remote.close()


def test_closed_follower_does_not_block(served: tuple[ManualClock, Path]) -> None:
    clock, path = served
    RemoteClock(path).close()
    clock.advance(3)
    assert clock.monotonic() == 3.0


def test_the_clock_thread_does_not_intercept_sigterm(served: tuple[ManualClock, Path]) -> None:
    command = [sys.executable, "-c", STOPPED, str(served[1])]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:  # noqa: S603 - ours
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.terminate()
        assert process.stdout.read() == "SIGTERM\n"
    assert process.returncode == 0
