"""Runs `gpustack-delivery worker` on a clock that can be advanced.

    python -m tests.performance.scale.offset_clock WORKER-ARGUMENTS…

Each line of standard input advances the clock by that many seconds, and is echoed once all waiting
threads have been woken. EOF is ignored.
"""

import signal
import sys
import threading
import weakref

from gpustack_delivery import __main__ as program
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.worker import process

_ROUNDS = 3
_ROUND_SECONDS = 0.1


class OffsetClock(SystemClock):
    """The system clock plus an offset."""

    def __init__(self) -> None:
        self._offset = 0.0
        self._lock = threading.Lock()
        self._conditions: weakref.WeakSet[threading.Condition] = weakref.WeakSet()

    def now(self) -> float:
        """Return seconds since the epoch, plus the offset."""
        return super().now() + self._offset

    def monotonic(self) -> float:
        """Return monotonic seconds, plus the offset."""
        return super().monotonic() + self._offset

    def wait(self, condition: threading.Condition, seconds: float | None) -> None:
        """Wait on a held condition, at most `seconds` or until the clock is advanced."""
        with self._lock:
            self._conditions.add(condition)
        super().wait(condition, seconds)

    def advance(self, seconds: float) -> None:
        """Advance the clock and wake all waiting threads."""
        self._offset += seconds
        # Notify repeatedly: a thread may start a wait that it computed before the advance.
        pause = threading.Event()
        for _ in range(_ROUNDS):
            with self._lock:
                conditions = list(self._conditions)
            for condition in conditions:
                with condition:
                    condition.notify_all()
            pause.wait(_ROUND_SECONDS)


def main() -> int:
    clock = OffsetClock()
    vars(process)["SystemClock"] = lambda: clock

    def listen() -> None:
        for line in sys.stdin:
            clock.advance(float(line))
            sys.stdout.write(line)
            sys.stdout.flush()

    old_mask = signal.pthread_sigmask(
        signal.SIG_BLOCK, signal.valid_signals()
    )  # the new thread inherits this mask, so only the main thread gets signals
    threading.Thread(target=listen, name="clock", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
    return program.main(["worker", *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
