"""A small threaded HTTP/1.1 server, plain or TLS, for trusted clients: it has no limits.

Each connection has a thread, on which its TLS handshake happens too. The API server, the hubs, the
proxy and the control endpoint use it.

    with Server(handler, name="hub") as server:
        requests.get(server.url)
"""

import logging
import select
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, Self

from emulator.http_messages import (
    Body,
    FileSlice,
    Headers,
    Request,
    Response,
    read_request,
    send_response,
)

__all__ = ["Body", "FileSlice", "Headers", "Request", "Response", "Server"]

_CUT_SECONDS: Final = 2.0
_TLS_HANDSHAKE: Final = b"\x16"
_RESET: Final = struct.pack("ii", 1, 0)
_log = logging.getLogger(__name__)


class Server:
    """A threaded HTTP/1.1 server. After `stop` it can be started again on the same port."""

    also_plain = False
    """Whether a server with TLS also answers plain HTTP, on the same port."""

    def __init__(
        self,
        handler: Callable[[Request], Response],
        *,
        name: str,
        host: str = "127.0.0.1",
        port: int = 0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._handler = handler
        self._name = name
        self._tls = tls
        self._host = host
        self.port = port
        self._acceptor: threading.Thread | None = None
        self._connections: dict[socket.socket, threading.Thread] = {}
        self._live: dict[int, Callable[[], object]] = {}  # bodies to close, by their descriptors

    @property
    def url(self) -> str:
        """Scheme, host and port, without a final slash."""
        scheme = "https" if self._tls else "http"
        return f"{scheme}://{self._host}:{self.port}"

    def start(self) -> Self:
        """Listen and serve. Raises OSError."""
        self._listener = socket.create_server((self._host, self.port), backlog=1024)
        self.port = self._listener.getsockname()[1]
        self._poll = select.epoll()
        self._poll.register(self._listener, select.EPOLLIN)
        self._stopping = False
        self._acceptor = threading.Thread(target=self._accept, name=self._name, daemon=True)
        self._acceptor.start()
        return self

    def stop(self, drain_seconds: float = 5.0) -> None:
        """Close idle connections and endless streams now, and the rest after `drain_seconds`."""
        if self._acceptor is None:
            return
        self._stopping = True
        _shutdown(self._listener, socket.SHUT_RDWR)
        self._acceptor.join()
        self._acceptor = None
        self._listener.close()
        connections = dict(self._connections)
        for how, seconds in (socket.SHUT_RD, drain_seconds), (socket.SHUT_RDWR, _CUT_SECONDS):
            if seconds:
                for connection in connections:
                    _shutdown(connection, how)
                for close in list(self._live.values()):
                    close()
                _join(connections.values(), seconds)
        self._poll.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _accept(self) -> None:
        """Start a thread for each new connection, and close streams whose client has gone."""
        listener = self._listener.fileno()
        while not self._stopping:
            ready = {descriptor for descriptor, _ in self._poll.poll()}
            for descriptor in ready - {listener}:
                close = self._live.get(descriptor)
                if close:
                    close()
            if listener in ready:
                with suppress(OSError):
                    self._admit(*self._listener.accept())

    def _admit(self, connection: socket.socket, client: tuple[str, int]) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls is not None:
            connection = self._tls.wrap_socket(
                connection, server_side=True, do_handshake_on_connect=False
            )
        name = f"{self._name}:{client[1]}"
        thread = threading.Thread(
            target=self._serve, args=(connection, client), name=name, daemon=True
        )
        self._connections[connection] = thread
        thread.start()

    def _serve(self, connection: socket.socket, client: tuple[str, int]) -> None:
        """Handle a connection's requests until either side ends it."""
        try:
            if not isinstance(connection, ssl.SSLSocket):
                self._converse(connection, client)
            elif self.also_plain and _first_byte(connection) != _TLS_HANDSHAKE:
                with socket.fromfd(connection.fileno(), connection.family, connection.type) as raw:
                    self._converse(raw, client)
            else:
                connection.do_handshake()
                self._converse(connection, client, connection.getpeercert() or None)
        except ConnectionResetError:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        except OSError:
            pass  # the client left, or the body broke the connection off
        except Exception:  # noqa: BLE001 - a bad request or body ends only this connection
            _log.exception("the connection of %s failed", client)
        finally:
            del self._connections[connection]
            connection.close()

    def _converse(
        self, connection: socket.socket, client: tuple[str, int], certificate: Any = None
    ) -> None:
        with connection.makefile("rb") as reader:
            while request := read_request(connection, reader, client, certificate):
                if not self._respond(connection, request):
                    break

    def _respond(self, connection: socket.socket, request: Request) -> bool:
        """Handle one request; return whether to keep the connection."""
        try:
            response = self._handler(request)
        except Exception:  # noqa: BLE001 - log any bug and respond with 500
            _log.exception("%s %s failed", request.method, request.path)
            response = Response(500, body=b"this request failed; the log says why\n")
        close: Callable[[], object] = getattr(response.body, "close", bool)
        sent = 0
        try:
            if response.live:
                self._live[connection.fileno()] = close
                self._poll.register(connection, select.EPOLLRDHUP | select.EPOLLONESHOT)
                if self._stopping:
                    close()
            for size in send_response(connection, request, response):
                sent += size
        finally:
            close()
            if response.done is not None:
                response.done(sent)
            if response.live:
                del self._live[connection.fileno()]
                with suppress(OSError, ValueError):  # the server has stopped
                    self._poll.unregister(connection)
        options = f"{request.headers.get('Connection')} {dict(response.headers).get('Connection')}"
        return not (callable(response.body) or "close" in options.lower() or self._stopping)


def _first_byte(connection: ssl.SSLSocket) -> bytes:
    """Return the first byte that a client has sent, below TLS, and leave it unread."""
    return socket.socket.recv(connection, 1, socket.MSG_PEEK)


def _shutdown(connection: socket.socket, how: int) -> None:
    with suppress(OSError):
        # Not SSLSocket.shutdown, which would drop the TLS state under the thread that uses it.
        socket.socket.shutdown(connection, how)


def _join(threads: Iterable[threading.Thread], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for thread in threads:
        if thread is not threading.current_thread():
            thread.join(max(0.0, deadline - time.monotonic()))
