"""Observes the Go runtime of a child process through /proc, and wakes it.

In an idle Go program, one thread waits in `epoll_pwait` until the earliest timer is due. The
kernel shows the timeout of that call. A signal ends the call, and the runtime then reads the
clock, runs the timers that are due, and waits again.
"""

import ctypes
import math
import os
import signal
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from emulator.idle import runnable
from spec_tests.targets.go_clock.launcher import has_offset
from spec_tests.targets.programs import Program

_EPOLL_WAITS: Final = frozenset((b"232", b"281"))
"""The numbers of epoll_wait and epoll_pwait on x86-64."""
_IDLE_CALLS: Final = _EPOLL_WAITS | {b"202"}
"""The system calls in which idle Go threads wait: epoll and futex. Others take real time."""
_TIMEOUT_FIELD: Final = 4
_LINE_BYTES: Final = 256
_SYS_TGKILL: Final = 234
_LIBC: Final = ctypes.CDLL(None)


class GoRuntime:
    """Finds out whether a Go program is idle and when its next timer is due, and wakes it.

    No method may be called after the process has been reaped.
    """

    def __init__(self, program: Program) -> None:
        self.program = program
        self._tasks = f"/proc/{program.pid}/task"
        self._cpu_nanoseconds = 0
        self._pollers: list[int] = []
        self._newest_pid = program.pid
        self._children: set[int] = set()

    def is_active(self) -> bool:
        """Return whether the Go program has used CPU time since the last call, or is runnable."""
        before = self._cpu_nanoseconds
        self._cpu_nanoseconds = time.clock_gettime_ns(self.program.cpu_clock)
        return before != self._cpu_nanoseconds or runnable(self._tasks)

    def timeout(self) -> float | None:
        """Return the timeout, in seconds, of the idle program's epoll wait; 0 if unknown.

        None means that no time may be skipped now: a thread runs or is in a system call, or the
        program has a child process or has become another program, which have the system's clock.
        """
        try:
            # Read the newest PID first: any earlier fork has then finished, or shows in `calls`.
            newest_pid = int(_read("/proc/loadavg").split()[-1])
            calls = {
                int(thread): _read(f"{self._tasks}/{thread}/syscall").split()
                for thread in os.listdir(self._tasks)  # noqa: PTH208 - only the names are needed
            }
            if not has_offset(self.program.pid):
                return None
        except OSError:  # A thread has just ended.
            return None
        if any(call[0] not in _IDLE_CALLS for call in calls.values()):
            return None
        if self._has_children(newest_pid, calls):
            return None
        self._pollers = [thread for thread, call in calls.items() if call[0] in _EPOLL_WAITS]
        return min((_timeout_seconds(calls[thread]) for thread in self._pollers), default=0)

    def wake(self) -> None:
        """Interrupt the program's epoll waits with SIGURG, so that it reads the clock again."""
        for thread in self._pollers:
            _LIBC.syscall(_SYS_TGKILL, self.program.pid, thread, int(signal.SIGURG))

    def _has_children(self, newest_pid: int, threads: Collection[int]) -> bool:
        """Return whether the Go program's session has another process.

        Not every kernel lists children, so this examines the PIDs given out since the previous
        call, or all PIDs if they have wrapped.
        """
        new: Iterable[int] = range(self._newest_pid + 1, newest_pid + 1)
        if newest_pid < self._newest_pid:
            new = (int(each.name) for each in Path("/proc").glob("[0-9]*"))
        self._newest_pid = newest_pid
        others = self._children.union(new).difference(threads)
        self._children = {pid for pid in others if _LIBC.getsid(pid) == self.program.pid}
        return bool(self._children)


def _timeout_seconds(call: list[bytes]) -> float:
    """Return the timeout of an epoll call, given the fields of its thread's `syscall` file."""
    milliseconds = ctypes.c_int(int(call[_TIMEOUT_FIELD], 16)).value
    if milliseconds < 0:
        return math.inf
    return milliseconds / 1000


def _read(file: str) -> bytes:
    """Read a short file. This runs for every thread at every step, where `pathlib` is too slow."""
    descriptor = os.open(file, os.O_RDONLY)
    try:
        return os.read(descriptor, _LINE_BYTES)
    finally:
        os.close(descriptor)
