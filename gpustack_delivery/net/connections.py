"""urllib3 connections that honor a deadline and can be aborted from another thread."""

import logging
import queue
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.util.ssl_ import create_urllib3_context, resolve_cert_reqs

from gpustack_delivery.net.connecting import deprioritize, open_connection
from gpustack_delivery.net.deadlines import DeadlineResponse, time_left
from gpustack_delivery.net.open_requests import TlsSocket, current_request
from gpustack_delivery.net.tls import relax_verification


def use_tracked_connections(manager: urllib3.PoolManager) -> urllib3.PoolManager:
    """Make a pool manager use abortable connections that honor deadlines, and return it."""
    # At DEBUG urllib3 logs request targets, and the query of a signed URL is a secret. Its warnings
    # about retries duplicate our own.
    logging.getLogger("urllib3").setLevel(logging.ERROR)
    manager.pool_classes_by_scheme = _POOL_CLASSES
    return manager


class KeptConnectionClosedError(Exception):
    """The server closed a reused keep-alive connection instead of responding."""


class _TrackedConnection:
    """A mixin that registers the socket with the thread's `OpenRequest` before blocking."""

    sock: Any
    response_class: Any = DeadlineResponse
    _peer_address: Any = None
    _has_served = False

    def _new_conn(self: Any) -> Any:
        """Connect by Happy Eyeballs.

        This method and `_dns_host` are private to urllib3, whose version pyproject.toml bounds.
        """
        self._peer_address = None
        seconds = time_left(self.timeout)
        options = self.socket_options or ()
        connection, self._peer_address = open_connection(
            (self._dns_host, self.port), seconds, options
        )
        return connection

    def connect(self) -> None:
        self._has_served = False
        with self._deprioritized_on_timeout():
            super().connect()  # type: ignore[misc]  # a mixin

    def request(self, *args: Any, **kwargs: Any) -> None:
        with self._noting_a_close():
            super().request(*args, **kwargs)  # type: ignore[misc]  # a mixin

    def getresponse(self) -> Any:
        open_request = current_request()
        if open_request is not None:
            # Through an https proxy, `sock` is urllib3's wrapper around the real socket.
            open_request.wait_on(getattr(self.sock, "socket", self.sock))
        with self._noting_a_close(), self._deprioritized_on_timeout():
            response = super().getresponse()  # type: ignore[misc]  # a mixin
        self._has_served = True
        return response

    @contextmanager
    def _noting_a_close(self) -> Iterator[None]:
        """Chain `KeptConnectionClosedError` to the error if the server closed a reused connection.

        Only the error's cause is set, because urllib3 decides by the class what it may retry.
        """
        try:
            yield
        except (ConnectionError, ssl.SSLError) as error:  # which one depends on Python's version
            open_request = current_request()
            if self._has_served and not (open_request and open_request.aborted):
                raise error from KeptConnectionClosedError()
            raise

    @contextmanager
    def _deprioritized_on_timeout(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            if self._peer_address:
                deprioritize(self._peer_address)
            raise


class _Connection(_TrackedConnection, HTTPConnection): ...


class _TlsConnection(_TrackedConnection, HTTPSConnection):
    def connect(self) -> None:
        if self.ssl_context is None:
            self.ssl_context = self._own_context()
        super().connect()
        # `verify=False` is always on purpose. This stops urllib3 from warning about it.
        self.is_verified = True

    def _own_context(self) -> ssl.SSLContext:
        """Return urllib3's default context, with an abortable handshake."""
        context = relax_verification(
            create_urllib3_context(cert_reqs=resolve_cert_reqs(self.cert_reqs))
        )
        context.sslsocket_class = TlsSocket
        if not (self.ca_certs or self.ca_cert_dir or self.ca_cert_data):
            context.load_default_certs()
        return context


class _OpenFirst(queue.LifoQueue[Any]):
    """A pool's idle connections, of which the closed ones are used last.

    urllib3 would connect anew after every failure while open connections lie idle. At a server that
    limits connections, those very ones keep the new one out.
    """

    def _put(self, item: Any) -> None:
        is_open = item is not None and item.sock is not None
        self.queue.insert(len(self.queue) if is_open else 0, item)


class _Pool(urllib3.HTTPConnectionPool):
    ConnectionCls = _Connection
    QueueCls = _OpenFirst


class _TlsPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = _TlsConnection
    QueueCls = _OpenFirst


_POOL_CLASSES: Final = {"http": _Pool, "https": _TlsPool}
