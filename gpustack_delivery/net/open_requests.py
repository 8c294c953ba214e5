"""Aborts in-flight requests from another thread.

Only shutting down its socket wakes a thread that is blocked on a read. Inside `tracked_by`,
connections register their sockets with the `OpenRequest`. A request aborted before it has a socket
fails as soon as it gets one. DNS lookups cannot be aborted; the resolver's timeout limits them.
"""

import errno
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final


class OpenRequest:
    """A handle through which any thread can abort the requests of one thread. An abort is final.

    `_lock` guards the flag and the sockets together. A socket is therefore shut down whether it is
    registered before or after the abort, and never after it has been released.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sockets: tuple[socket.socket | None, ...] = ()
        self._wake: Callable[[], None] | None = None
        self.aborted = False

    def wait_on(self, *waited_on: socket.socket | None) -> None:
        """Register the request's current sockets; there are several only while it connects."""
        with self._lock:
            self._sockets = waited_on
            if self.aborted:
                self._shutdown_sockets()

    @contextmanager
    def waking(self, wake: Callable[[], None]) -> Iterator[None]:
        """Have `abort` call `wake` during a block that waits for something other than a socket."""
        self._wake = wake
        try:
            yield
        finally:
            self._wake = None

    def received(self, size_bytes: int) -> None:
        """Note a piece of a body that is kept in memory; an OSError from here ends the request."""

    def release(self) -> None:
        """Unregister the socket, because its connection returns to the pool."""
        with self._lock:
            self._sockets = ()

    def abort(self) -> None:
        """End the request: its thread reads end-of-file or an error at once."""
        with self._lock:
            self.aborted = True
            self._shutdown_sockets()
        wake = self._wake  # read once, because the other thread may clear it
        if wake:
            wake()

    def _shutdown_sockets(self) -> None:
        for waited_on in filter(None, self._sockets):
            # Call the base class's method on purpose. SSLSocket.shutdown first drops its TLS state,
            # and a thread that reads at that moment would get ciphertext as plaintext.
            with suppress(OSError):
                socket.socket.shutdown(waited_on, socket.SHUT_RDWR)


_CURRENT: Final[ContextVar[OpenRequest | None]] = ContextVar("open_request", default=None)


@contextmanager
def tracked_by(open_request: OpenRequest | None) -> Iterator[None]:
    """Let `open_request` abort every request that this thread makes meanwhile."""
    entered = _CURRENT.set(open_request)
    try:
        yield
    finally:
        _CURRENT.reset(entered)


def current_request() -> OpenRequest | None:
    """Return this thread's `OpenRequest`, if it has one."""
    return _CURRENT.get()


@contextmanager
def released() -> Iterator[None]:
    """On exit, detach the socket from this thread's `OpenRequest`, as others may reuse it."""
    try:
        yield
    finally:
        open_request = _CURRENT.get()
        if open_request:
            open_request.release()


class OpenRequests:
    """The in-flight requests of one client. `_lock` guards the set and the flag together."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._active: set[OpenRequest] = set()
        self._aborted_all = False

    @contextmanager
    def open_request(self) -> Iterator[None]:
        """Let `abort_all` abort the requests that this thread makes meanwhile.

        Raises:
            OSError: `abort_all` was called before.
        """
        open_request = OpenRequest()
        with self._lock:
            if self._aborted_all:
                raise OSError(errno.ECANCELED, "this program is ending")
            self._active.add(open_request)
        try:
            with tracked_by(open_request):
                yield
        finally:
            open_request.release()
            with self._lock:
                self._active.discard(open_request)

    def abort_all(self) -> None:
        """Abort all current and future requests."""
        with self._lock:
            self._aborted_all = True
            running = tuple(self._active)
        for open_request in running:
            open_request.abort()


class TlsSocket(ssl.SSLSocket):
    """A TLS connection that can be aborted during its handshake."""

    def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002 - inherited signature
        """Register the socket with the thread's `OpenRequest`, then perform the handshake."""
        open_request = _CURRENT.get()
        if open_request:
            open_request.wait_on(self)
        super().do_handshake(block)
