"""The plugin's clock: the system's, or the one that the suite serves on a socket.

docs/go-clock.md states the protocol. One thread alone waits.
"""

import json
import math
import mmap
import socket
import threading
import time


class Clock:
    """The system clock or, given a socket's path, the manual clock that the suite advances."""

    def __init__(self, path: str) -> None:
        self.changed = threading.Event()
        self._shared = None
        if not path:
            return
        suite = socket.socket(socket.AF_UNIX)
        suite.connect(path)
        lines = suite.makefile("rw", encoding="ascii")
        print(json.dumps({"role": "follower"}), file=lines, flush=True)
        self._epoch, file = json.loads(lines.readline()).values()
        with open(file, "r+b") as shared:  # noqa: PTH123 - a name that is only opened
            self._shared = memoryview(mmap.mmap(shared.fileno(), 16)).cast("d")

        def follow() -> None:
            while wake := lines.readline():
                self.changed.set()
                print(json.dumps({"woken": json.loads(wake)["wake"]}), file=lines, flush=True)

        threading.Thread(target=follow, daemon=True).start()

    def now(self) -> float:
        if self._shared is None:
            return time.time()  # noqa: TID251 - this is the clock
        return float(self._epoch + self._shared[0])

    def wait_for_change(self, seconds: float) -> None:
        """Wait until `changed` is set or the time is up."""
        if self._shared is None:
            self.changed.wait(seconds)
        else:
            self._shared[1] = self._shared[0] + seconds
            self.changed.wait()
            self._shared[1] = math.inf
        self.changed.clear()
