"""Running out of descriptors or threads, and failing handlers."""

import resource
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from gpustack_delivery.httpd import Request, Response, Server, ServerLimits
from tests.unit.httpd.conftest import (
    GET,
    TIMEOUT_SECONDS,
    Serve,
    exchange,
    open_socket,
    read_all,
)


@contextmanager
def no_descriptors() -> Iterator[None]:
    """Leave the process without a free file descriptor."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Only the standard streams are below this limit, so no other thread can free a descriptor.
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_clients_wait_while_descriptors_are_short(serve: Serve) -> None:
    server = serve()
    with socket.socket() as client:
        with no_descriptors():
            client.connect(("127.0.0.1", server.port))
            client.sendall(GET)
            client.settimeout(0.15)
            with pytest.raises(TimeoutError):
                client.recv(1000)
        client.settimeout(TIMEOUT_SECONDS)
        assert client.recv(1000).startswith(b"HTTP/1.1 200 ")


def test_clients_wait_while_threads_are_short(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = serve()
    start = threading.Thread.start
    failures = iter([True, True])

    def sometimes(thread: threading.Thread) -> None:
        if thread.name.startswith("test:") and next(failures, False):
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", sometimes)
    with open_socket(server) as client:
        client.sendall(GET)
        assert client.recv(1000).startswith(b"HTTP/1.1 200 ")
    assert next(failures, None) is None


def test_a_waiting_client_does_not_delay_stop() -> None:
    arrived = threading.Event()
    go = threading.Event()

    def handler(_: Request) -> Response:
        arrived.set()
        go.wait(TIMEOUT_SECONDS)
        return Response()

    with ExitStack() as stack:
        server = stack.enter_context(
            Server(handler, name="test", limits=ServerLimits(connections=1))
        )
        stack.callback(go.set)
        first = stack.enter_context(open_socket(server))
        first.sendall(GET)
        assert arrived.wait(TIMEOUT_SECONDS)
        second = stack.enter_context(open_socket(server))
        second.sendall(GET)
        second.settimeout(0.1)
        with pytest.raises(TimeoutError):
            second.recv(1000)
        second.settimeout(TIMEOUT_SECONDS)
        stopping = threading.Thread(target=server.stop)
        stopping.start()
        assert read_all(second) == b""
        go.set()
        stopping.join(TIMEOUT_SECONDS)
        assert not stopping.is_alive()


def test_connections_reset_before_accept_do_not_affect_the_server(serve: Serve) -> None:
    server = serve()
    for _ in range(50):
        with open_socket(server) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert exchange(server, GET).startswith(b"HTTP/1.1 200 ")


class UnclosableBody:
    """A body that cannot be closed."""

    def __iter__(self) -> Iterator[bytes]:
        return iter([b"piece"])

    def __next__(self) -> bytes:
        raise StopIteration

    def close(self) -> None:
        """Fail to close."""
        raise RuntimeError("stuck")


def test_a_body_that_fails_to_close_is_logged_and_keeps_the_connection(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    response = exchange(serve(lambda _: Response(200, [], UnclosableBody())), GET + GET)
    assert response.count(b"5\r\npiece\r\n0\r\n\r\n") == 2
    assert "failed to close" in caplog.text


def test_an_exception_in_done_ends_only_its_connection(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise RuntimeError("afterwards")

    server = serve(lambda request: Response(done=fail if request.path == "/done" else None))
    exchange(server, b"GET /done HTTP/1.1\r\nHost: a\r\n\r\n")
    server.stop()
    server.start()
    assert "afterwards" in caplog.text
    assert exchange(server, GET).startswith(b"HTTP/1.1 200 ")
