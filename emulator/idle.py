"""Detects that all other threads of the process are idle.

A thread is idle when it is not runnable and has used no CPU time since the previous check. A
handover, for example through a socket, is always visible, because the kernel marks the receiver
runnable before the sender continues. A thread that waits for the GIL is not runnable, but the check
releases the GIL and then sees its CPU time.
"""

import os
import threading
import time
from collections.abc import Callable, Collection

_PAUSE_SECONDS = 0.0001
_LONGEST_PAUSE_SECONDS = 0.002
_GROWTH = 1.25
"""The pause between two checks grows by this factor while other threads stay busy."""

_NOISE_SECONDS = 0.000005
"""The measurement error of reading the process's and the thread's CPU clocks in turn."""

_POLLING_SHARE = 0.003
"""The CPU share that gRPC's idle polling may use; handling a request takes more."""

_TASKS = "/proc/self/task"
_STAT_BYTES = 512
_RUNNABLE = frozenset((b"R", b"D"))


def wait_until_idle(
    busy: Callable[[], bool],
    *,
    timeout_seconds: float,
    quiet_seconds: float = 0.0,
    asleep: Callable[[], Collection[int]] = frozenset,
) -> bool:
    """Wait in real time until `busy` is false and no other thread runs; return False on timeout.

    The process must stay idle for `quiet_seconds`. `asleep` returns the native ids of threads that
    `busy` already covers.
    """
    deadline = time.monotonic() + timeout_seconds
    pause = _PAUSE_SECONDS
    cpu_time = _others_cpu_seconds()
    while time.monotonic() < deadline:
        if _is_idle(busy, asleep, cpu_time):
            if not quiet_seconds:
                return True
            _sleep(quiet_seconds)
            if _is_idle(busy, asleep, cpu_time + quiet_seconds * _POLLING_SHARE):
                return True
            pause = _PAUSE_SECONDS
        cpu_time = _others_cpu_seconds()
        _sleep(pause)
        pause = min(pause * _GROWTH, _LONGEST_PAUSE_SECONDS)
    return False


def yield_cpu() -> None:
    """Let other threads run for a moment of real time."""
    _sleep(_PAUSE_SECONDS)


def _is_idle(
    busy: Callable[[], bool], asleep: Callable[[], Collection[int]], cpu_time: float
) -> bool:
    """Return whether `busy` is false and no other thread is runnable or ran since `cpu_time`."""
    return (
        _others_cpu_seconds() - cpu_time < _NOISE_SECONDS
        and not busy()
        and not runnable(_TASKS, exclude={threading.get_native_id(), *asleep()})
        and not busy()
        and _others_cpu_seconds() - cpu_time < _NOISE_SECONDS
    )


def _others_cpu_seconds() -> float:
    """Return the CPU seconds that all threads but the caller's have used so far."""
    return time.process_time() - time.thread_time()


def others_are_runnable() -> bool:
    """Return whether another thread of this process runs, or waits for a CPU."""
    return runnable(_TASKS, exclude={threading.get_native_id()})


def runnable(tasks: str, *, exclude: Collection[int] = frozenset()) -> bool:
    """Return whether a /proc task folder has a runnable thread outside `exclude`."""
    try:
        with os.scandir(tasks) as found:
            others = [task.path for task in found if int(task.name) not in exclude]
    except OSError:
        return False
    return any(_state(task) in _RUNNABLE for task in others)


def _state(task: str) -> bytes:
    """Return a thread's state from its /proc folder, such as R for runnable; X if it is gone."""
    try:
        descriptor = os.open(f"{task}/stat", os.O_RDONLY)
    except OSError:
        return b"X"  # the thread has ended meanwhile
    try:
        line = os.read(descriptor, _STAT_BYTES)
    except OSError:
        return b"X"
    finally:
        os.close(descriptor)
    # The name before the state is in brackets, and may hold any character.
    return line[line.rfind(b")") + 2 :][:1]


def _sleep(seconds: float) -> None:
    time.sleep(seconds)  # noqa: TID251 - a moment of real time, on any clock
