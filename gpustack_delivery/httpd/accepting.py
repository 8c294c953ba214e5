"""The accept loop: polls for new connections, client disconnects and shutdown.

A thread that serves a watch blocks until the next event and would not notice a disconnect, so the
accept thread polls those sockets too. Linux only: epoll reports `RDHUP` even while unread bytes are
queued.
"""

import os
import select
import socket
import threading
from collections.abc import Callable

# Keeps the loop from spinning while descriptors or connection slots are exhausted.
_PAUSE_SECONDS = 0.05


class ConnectionPoller:
    """Waits for new connections, and for disconnects of clients that receive a live body.

    A live body is a response without an end of its own, such as a watch; see `Response`.
    """

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._epoll = select.epoll()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._epoll.register(listener.fileno(), select.EPOLLIN)
        self._epoll.register(self._wake, select.EPOLLIN)
        self._lock = threading.Lock()
        self._closers: dict[int, Callable[[], None]] = {}
        self.stopping = False

    def serve(self, admit: Callable[[socket.socket], bool]) -> None:
        """Pass each new socket to `admit` until `stop`; retry one that it does not take.

        Returns when stopped, with the listener closed.
        """
        paused = False
        waiting: socket.socket | None = None
        while not self.stopping:
            timeout = _PAUSE_SECONDS if paused else None
            events = self._epoll.poll(timeout)
            for descriptor, _ in events:
                if descriptor not in {self._listener.fileno(), self._wake}:
                    self._hung_up(descriptor)
            try:
                waiting = waiting or self._listener.accept()[0]
                accepting = admit(waiting)
                if accepting:
                    waiting = None
            except BlockingIOError, ConnectionAbortedError:
                accepting = True
            except OSError:  # out of descriptors
                accepting = False
            if paused and accepting:
                self._epoll.modify(self._listener.fileno(), select.EPOLLIN)
            elif not paused and not accepting:
                self._epoll.modify(self._listener.fileno(), 0)
            paused = not accepting
        if waiting:
            waiting.close()
        self._listener.close()

    def watch(self, sock: socket.socket, close: Callable[[], None]) -> None:
        """Call `close` from the accepting thread when the other end hangs up, and at `stop`."""
        descriptor = sock.fileno()
        with self._lock:
            if not self.stopping:
                self._closers[descriptor] = close
                self._epoll.register(descriptor, select.EPOLLRDHUP | select.EPOLLONESHOT)
                return
        close()

    def forget(self, sock: socket.socket) -> None:
        """Stop watching a socket; call it before the socket is closed."""
        descriptor = sock.fileno()
        with self._lock:
            if self._closers.pop(descriptor, None) is not None:
                self._epoll.unregister(descriptor)

    def stop(self) -> None:
        """End `serve`, and call the `close` callback of every watched socket."""
        with self._lock:
            self.stopping = True
            closers = list(self._closers.values())
            self._closers.clear()
        os.eventfd_write(self._wake, 1)
        for close in closers:
            close()

    def close(self) -> None:
        """Close the epoll and eventfd descriptors; call this after `serve` has returned."""
        self._epoll.close()
        os.close(self._wake)

    def _hung_up(self, descriptor: int) -> None:
        with self._lock:
            # Poll again, because the event may belong to an earlier socket with the same
            # descriptor.
            now = select.poll()
            now.register(descriptor, select.POLLRDHUP)
            if descriptor not in self._closers or not now.poll(0):
                return
            close = self._closers.pop(descriptor)
            self._epoll.unregister(descriptor)
        close()
