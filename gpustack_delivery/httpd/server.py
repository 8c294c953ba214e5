"""A threaded HTTP/1.1 server on the standard library, plain or TLS.

It serves the plugin's endpoints, the webhooks and the public API. One thread accepts; the handshake
and everything after it run on the connection's own thread, so an idle client blocks no other. At
the connection limit, the connection that has waited longest for its client is evicted. `BodyBudget`
limits the memory of large request bodies.
"""

import logging
import socket
import threading
import time
from collections.abc import Iterable
from typing import Self

from gpustack_delivery.httpd.accepting import ConnectionPoller
from gpustack_delivery.httpd.body_budget import BodyBudget
from gpustack_delivery.httpd.connection import Connection
from gpustack_delivery.httpd.messages import Handler, ServerLimits, Tls

_ABORT_SECONDS = 2.0
_log = logging.getLogger(__name__)


def wildcard_address() -> str:
    """Return the wildcard address, dual-stack if the machine supports it."""
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104 - intended


class Server:
    """An HTTP server that listens from `start` to `stop`, and can restart on the same port.

    Args:
        handler: handles requests, concurrently on many threads.
        name: the prefix of the threads' names.
        host: an IPv4 or IPv6 address to listen on; `::` is every address of both families.
        port: 0 takes a free one; the attribute `port` has it after `start`.
        tls: the context for HTTPS (see `certificates.server_context`), or a function called for
            each connection with the server name that the client asks for, or None. Rotate
            certificates with the function: reloading a context in use would briefly pair the new
            certificate with the old key.
    """

    def __init__(
        self,
        handler: Handler,
        *,
        name: str,
        host: str = "127.0.0.1",
        port: int = 0,
        tls: Tls | None = None,
        limits: ServerLimits = ServerLimits(),  # noqa: B008 - frozen, so sharing it is safe
    ) -> None:
        self._handler = handler
        self._name = name
        self._host = host
        self.port = port
        self._tls = tls
        self._limits = limits
        self._body_budget = BodyBudget(limits)
        self._lock = threading.Lock()
        self._connections: dict[Connection, threading.Thread] = {}
        self._evicted: set[Connection] = set()
        self._poller: ConnectionPoller | None = None
        self._acceptor: threading.Thread | None = None

    @property
    def url(self) -> str:
        """Scheme, host and port, without a final slash."""
        host = f"[{self._host}]" if ":" in self._host else self._host
        scheme = "https" if self._tls else "http"
        return f"{scheme}://{host}:{self.port}"

    def start(self) -> Self:
        """Listen and serve.

        Raises:
            OSError: the address is taken or not ours.
        """
        family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
        listener = socket.create_server(
            (self._host, self.port),
            family=family,
            backlog=self._limits.backlog,
            dualstack_ipv6=self._host == "::" and socket.has_dualstack_ipv6(),
        )
        listener.settimeout(0)
        self.port = listener.getsockname()[1]
        poller = self._poller = ConnectionPoller(listener)
        self._acceptor = threading.Thread(
            target=lambda: poller.serve(lambda sock: self._admit(sock, poller)),
            name=self._name,
            daemon=True,
        )
        self._acceptor.start()
        return self

    def stop(self, drain_seconds: float = 5.0) -> None:
        """Stop listening, end idle connections and watches, and let other requests finish.

        A handler may call it: its own connection is aborted.

        Args:
            drain_seconds: after this, connections are aborted.
        """
        poller = self._poller
        acceptor = self._acceptor
        if poller is None or acceptor is None:
            return
        self._poller = self._acceptor = None
        poller.stop()
        acceptor.join()
        with self._lock:
            connections = dict(self._connections)
        for connection in connections:
            connection.drain()
        _join(connections.values(), drain_seconds)
        for connection, thread in connections.items():
            if thread.is_alive():
                connection.abort()
        _join(connections.values(), _ABORT_SECONDS)
        others = set(connections.values()) - {threading.current_thread()}
        stuck = [thread.name for thread in others if thread.is_alive()]
        if stuck:
            _log.warning("%s stopped while its handler was still busy in %s", self._name, stuck)
        poller.close()

    def renew_connections(self) -> None:
        """Force new TLS handshakes: close idle connections now, and busy ones after a response."""
        with self._lock:
            connections = list(self._connections)
        for connection in connections:
            connection.drain()

    def _admit(self, sock: socket.socket, poller: ConnectionPoller) -> bool:
        """Start a thread for a new socket; False if no slot or thread is available."""
        with self._lock:
            taken = len(self._connections) - len(self._evicted)
        if taken >= self._limits.connections and not self._evict_one():
            return False
        try:
            client = sock.getpeername()[:2]
        except OSError:  # disconnected already
            sock.close()
            return True
        connection = Connection(
            sock, client, tls=self._tls, limits=self._limits, body_budget=self._body_budget
        )
        thread = threading.Thread(
            target=self._serve,
            args=(connection, poller),
            name=f"{self._name}:{client[1]}",
            daemon=True,
        )
        with self._lock:
            self._connections[connection] = thread
        try:
            thread.start()
        except RuntimeError:  # the system has no thread left
            with self._lock:
                del self._connections[connection]
            return False
        return True

    def _serve(self, connection: Connection, poller: ConnectionPoller) -> None:
        try:
            connection.run(self._handler, poller)
        finally:
            with self._lock:
                del self._connections[connection]
                self._evicted.discard(connection)

    def _evict_one(self) -> bool:
        """Evict the connection that has waited longest for its client; False if all are busy.

        Slow or idle clients must not lock out health probes.
        """
        with self._lock:
            candidates = self._connections.keys() - self._evicted
        waiting = []
        for connection in candidates:
            since = connection.waiting_since
            if since is not None:
                waiting.append((since, connection))
        for _, connection in sorted(waiting, key=lambda found: found[0]):
            if connection.evict():
                with self._lock:
                    if connection in self._connections:
                        self._evicted.add(connection)
                return True
        return False

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()


def _join(threads: Iterable[threading.Thread], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for thread in threads:
        if thread is not threading.current_thread():
            thread.join(max(0.0, deadline - time.monotonic()))
