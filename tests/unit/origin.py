"""A scriptable HTTP origin server for unit tests.

The handler gets the request and the connection, and may write any bytes, even invalid HTTP. The
server only accepts, parses headers and records requests. Use it as a context manager.
"""

import re
import socket
import ssl
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

from gpustack_delivery.httpd.certificates import Authority, server_context


@dataclass(frozen=True)
class ReceivedRequest:
    """A received request; header names are in lower case."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""

    @property
    def byte_range(self) -> tuple[int, int]:
        """Return first and last byte that the Range header asks for."""
        found = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("range", ""))
        assert found is not None, f"no plain range in {self}"
        return int(found[1]), int(found[2])


class ResponseWriter:
    """The connection, for a handler to write to."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock

    def send(self, data: bytes) -> None:
        """Write bytes as they are."""
        self._sock.sendall(data)

    def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        """Write a response; `_` in a header name means `-`, and an empty value omits it."""
        headers.setdefault("Content_Length", str(len(body)))
        lines = [f"HTTP/1.1 {status} Reason"]
        lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items() if value]
        self.send("\r\n".join([*lines, "", ""]).encode("latin-1") + body)

    def respond_range(self, seen: ReceivedRequest, content: bytes) -> None:
        """Write a correct 206 response."""
        first, last = seen.byte_range
        part = content[first : last + 1]
        span = f"bytes {first}-{first + len(part) - 1}/{len(content)}"
        self.respond(206, part, Content_Range=span)

    def wait_for_hangup(self) -> None:
        """Block until the client disconnects."""
        with suppress(OSError):
            while self._sock.recv(4096):
                pass

    def hung_up(self, seconds: float) -> bool:
        """Return whether the client disconnects within the timeout."""
        self._sock.settimeout(seconds)
        try:
            return not self._sock.recv(4096)
        except TimeoutError:
            return False
        finally:
            self._sock.settimeout(None)

    def splice(self, port: int) -> None:
        """Tunnel this connection to a local port until either side closes."""
        with socket.create_connection(("127.0.0.1", port)) as other:
            back = threading.Thread(target=_pump, args=(other, self._sock))
            back.start()
            _pump(self._sock, other)
            back.join()


def _pump(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    for sock in (source, sink):
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)


type Handler = Callable[[ReceivedRequest, ResponseWriter], object]
HANG_UP = "hang up"
"""A handler returns this to have its connection closed."""


class Origin:
    """A loopback HTTP server that calls `handler` for each request, and records it in `seen`."""

    def __init__(self, handler: Handler, tls: ssl.SSLContext | None = None) -> None:
        self._handler = handler
        self._tls = tls
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._threads: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept)
        self.seen: list[ReceivedRequest] = []
        self.connections = 0
        scheme = "https" if tls else "http"
        self.port = self._listener.getsockname()[1]
        self.url = f"{scheme}://127.0.0.1:{self.port}"

    def __enter__(self) -> Self:
        self._acceptor.start()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._acceptor.join()
        with self._lock:
            for sock in self._open:
                with suppress(OSError):
                    socket.socket.shutdown(sock, socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            thread = threading.Thread(target=self._serve, args=(sock,))
            with self._lock:
                self.connections += 1
                self._open.add(sock)
                self._threads.append(thread)
            thread.start()

    def _serve(self, plain: socket.socket) -> None:
        sock = plain
        try:
            if self._tls is not None:
                sock = self._tls.wrap_socket(plain, server_side=True)
                with self._lock:
                    self._open.add(sock)
            self._handle_requests(sock)
        except OSError:
            pass  # the client went away, which many tests make it do
        finally:
            with self._lock:
                self._open -= {plain, sock}
            sock.close()
            plain.close()

    def _handle_requests(self, sock: socket.socket) -> None:
        with sock.makefile("rb") as reader:
            while line := reader.readline().decode("latin-1").strip():
                method, target, _ = line.split(" ")
                headers = {}
                while header := reader.readline().decode("latin-1").strip():
                    name, _, value = header.partition(":")
                    headers[name.lower()] = value.strip()
                body = reader.read(int(headers.get("content-length", 0)))
                seen = ReceivedRequest(method, target, headers, body)
                with self._lock:
                    self.seen.append(seen)
                if self._handler(seen, ResponseWriter(sock)) == HANG_UP:
                    return


def tls_context_and_ca(*hosts: str) -> tuple[ssl.SSLContext, str]:
    """Return a server's TLS context for some hosts, and the PEM of the CA that signed it."""
    authority = Authority("tests")
    pair = authority.issue("origin", hosts or ("127.0.0.1",))
    return server_context(pair), authority.certificate_pem
