"""Shares a manual clock between processes over a unix socket.

`ClockService` serves it and `RemoteClock` follows it. The server advances to the earliest deadline
of any process once all of them are idle. Either side may call `advance`. docs/go-clock.md
describes the protocol.
"""

import json
import math
import mmap
import os
import signal
import socket
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

from emulator.clock import ManualClock
from emulator.idle import runnable


class _JsonConnection:
    """Sends and receives JSON values over a socket, one per line."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._file = sock.makefile("rb")

    def send(self, value: Any) -> None:
        self._socket.sendall(json.dumps(value).encode() + b"\n")

    def receive(self) -> Any:
        """Return the next value, None at the end. Raises OSError."""
        line = self._file.readline()
        return json.loads(line) if line else None

    def peer(self) -> int:
        """Return the pid of the other end, or 0 if the kernel does not report it."""
        if not hasattr(socket, "SO_PEERCRED"):
            return 0
        size = struct.calcsize("3i")
        credentials = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
        pid: int = struct.unpack("3i", credentials)[0]
        return pid

    def shutdown(self) -> None:
        """Unblock another thread's `receive`."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._file.close()
        self._socket.close()


class _SharedTimes:
    """The time and a deadline, in a file that the clock server and one client process mmap.

    The server writes the first, the time. The follower writes the second, its earliest deadline
    (infinity for none), before a thread waits. So neither side reads a stale value.
    """

    _DOUBLES: Final = struct.Struct("=dd")

    def __init__(self, file: Path) -> None:
        with file.open("r+b") as opened:
            memory = mmap.mmap(opened.fileno(), self._DOUBLES.size)
        self.numbers: memoryview[float] = memoryview(memory).cast("d")

    @classmethod
    def make(cls, file: Path, elapsed: float) -> Self:
        """Create and map the shared file, with the time `elapsed` and no deadline.

        Raises OSError.
        """
        file.touch(mode=0o600)
        file.write_bytes(cls._DOUBLES.pack(elapsed, math.inf))
        return cls(file)


class _Follower:
    """The clock server's handle on one process that follows its clock.

    It is idle when it has used no CPU time and has no runnable thread, or when the kernel shows
    neither.
    """

    def __init__(self, connection: _JsonConnection, pid: int, times: _SharedTimes) -> None:
        self._connection = connection
        self._times = times
        self._tasks = f"/proc/{pid}/task"
        self._cpu_clock: int | None = None
        if pid not in {0, os.getpid()}:
            # Linux's clock id for the CPU time of a whole process; see clock_getcpuclockid(3).
            self._cpu_clock = (~pid << 3) | 2
        self._cpu_time = 0
        self.gone = threading.Event()

    def is_active(self) -> bool:
        if self._cpu_clock is None or self.gone.is_set():
            return False
        try:
            cpu_time = time.clock_gettime_ns(self._cpu_clock)
        except OSError:
            self.gone.set()
            return False
        before = self._cpu_time
        self._cpu_time = cpu_time
        return before != cpu_time or runnable(self._tasks)

    def next_deadline(self) -> float:
        if self.gone.is_set():
            return math.inf
        return float(self._times.numbers[1])

    def set_time(self, elapsed: float) -> None:
        self._times.numbers[0] = elapsed

    def wake(self) -> None:
        try:
            self._connection.send({"wake": self._times.numbers[0]})
            response = self._connection.receive()
        except OSError:
            response = None
        if response is None:
            self.gone.set()


class ClockService:
    """Shares a manual clock with other processes over a unix socket."""

    def __init__(self, clock: ManualClock, path: Path) -> None:
        self._clock = clock
        self._path = path
        self._listener: socket.socket | None = None
        self._lock = threading.Lock()
        self._connections: dict[_JsonConnection, threading.Thread] = {}
        self._followers: list[_Follower] = []
        self._served = 0
        self._acceptor: threading.Thread | None = None
        self._stopped = False

    def start(self) -> Self:
        """Listen; any process that can open the socket can move the clock. Raises OSError."""
        listener = socket.socket(socket.AF_UNIX)
        try:
            listener.bind(str(self._path))
        except OSError:
            listener.close()
            raise
        self._path.chmod(0o600)
        listener.listen()
        self._listener = listener
        self._acceptor = threading.Thread(
            target=self._accept, args=(listener,), name="clock-service"
        )
        self._acceptor.start()
        return self

    def stop(self) -> None:
        """Stop listening and disconnect all followers; their time stands still."""
        with self._lock:
            self._stopped = True
        if self._listener is not None:
            with suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()
            self._path.unlink(missing_ok=True)
        if self._acceptor is not None:
            self._acceptor.join()
        with self._lock:
            connections = dict(self._connections)
            for follower in self._followers:
                follower.gone.set()
        for connection in connections:
            connection.shutdown()
        for thread in connections.values():
            thread.join()

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            connection = _JsonConnection(sock)
            thread = threading.Thread(target=self._serve, args=(connection,), name="clock-client")
            with self._lock:
                if self._stopped:
                    connection.close()
                    continue
                self._connections[connection] = thread
            thread.start()

    def _serve(self, connection: _JsonConnection) -> None:
        try:
            hello = connection.receive()
            if hello == {"role": "follower"}:
                self._follow(connection)
            elif hello is not None:
                self._serve_advances(connection, hello)
        except OSError:
            pass  # the client disconnected
        finally:
            with self._lock:
                self._connections.pop(connection, None)
            connection.close()

    def _follow(self, connection: _JsonConnection) -> None:
        """Keep a client process on this clock; block until it is gone or the service stops."""
        now = self._clock.now()
        elapsed = self._clock.monotonic()
        with self._lock:
            self._served += 1
            file = self._path.with_name(f"{self._path.name}.{self._served}")
        follower = _Follower(connection, connection.peer(), _SharedTimes.make(file, elapsed))
        with self._lock:
            self._followers.append(follower)
            if self._stopped:
                follower.gone.set()
        self._clock.followers.append(follower)
        try:
            connection.send({"epoch": now - elapsed, "face": str(file)})
            follower.gone.wait()
        finally:
            self._clock.followers.remove(follower)
            file.unlink()
            with self._lock:
                self._followers.remove(follower)

    def _serve_advances(self, connection: _JsonConnection, request: Any) -> None:
        """Handle a connection's advance requests."""
        while request is not None:
            try:
                self._clock.advance(float(request["advance"]))
                connection.send({"now": self._clock.now()})
            except (KeyError, TypeError, ValueError) as error:
                connection.send({"error": str(error)})
            request = connection.receive()


class RemoteClock(ManualClock):
    """Follows the manual clock of another process until `close`."""

    def __init__(self, path: Path) -> None:
        """Follow the clock that is served at a path. Raises OSError when there is none."""
        self._path = path
        self._connection = _JsonConnection(_connected(path))
        self._connection.send({"role": "follower"})
        hello = self._connection.receive()
        super().__init__(hello["epoch"])
        self._times = _SharedTimes(Path(hello["face"])).numbers
        self._thread = threading.Thread(target=self._follow, name="clock-follower", daemon=True)
        # Block signals in this thread, or their default action could end a program that waits for
        # them with sigwait.
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        self._thread.start()
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)

    def advance(self, seconds: float) -> None:
        """Ask the server to advance the clock.

        Raises:
            ValueError: for a negative number, or when the server does not respond.
        """
        connection = _JsonConnection(_connected(self._path))
        try:
            connection.send({"advance": seconds})
            response = connection.receive()
        finally:
            connection.close()
        if response is None or "error" in response:
            raise ValueError(f"the clock did not move: {response and response['error']}")

    def close(self) -> None:
        """Disconnect; time stands still in this process."""
        self._connection.shutdown()
        self._thread.join()
        self._connection.close()

    def _follow(self) -> None:
        try:
            while self._connection.receive() is not None:
                self._wake_due()
                self._connection.send({"woken": self.monotonic()})
        except OSError:
            return


def _connected(path: Path) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.connect(str(path))
    except BaseException:
        sock.close()
        raise
    return sock
