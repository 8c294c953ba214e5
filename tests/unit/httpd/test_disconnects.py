"""How connections end: clients that leave, reset or stop reading, and servers that stop."""

import logging
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from gpustack_delivery.httpd import FileSlice, Request, Response, Server, ServerLimits
from spec_tests.waiting import eventually
from tests.unit.httpd.conftest import (
    GET,
    TIMEOUT_SECONDS,
    LiveBody,
    Serve,
    exchange,
    open_socket,
    read_all,
)


def until_refused(server: Server) -> None:
    """Wait until the server refuses connections."""
    with suppress(ConnectionError):
        while True:
            open_socket(server).close()


def test_live_body_is_closed_when_the_client_leaves(serve: Serve) -> None:
    feed = LiveBody()
    server = serve(lambda _: Response(200, [], feed, live=True))
    with open_socket(server) as sock:
        sock.sendall(GET)
        feed.put(b"event")
        received = sock.recv(1000)
        while b"event" not in received:
            received += sock.recv(1000)
        assert not feed.closed.is_set()
    assert feed.closed.wait(TIMEOUT_SECONDS)


def test_live_body_is_closed_when_the_client_resets(serve: Serve) -> None:
    feed = LiveBody()
    server = serve(lambda _: Response(200, [], feed, live=True))
    sock = open_socket(server)
    with sock:
        sock.sendall(GET)
        assert feed.reading.wait(TIMEOUT_SECONDS)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert feed.closed.wait(TIMEOUT_SECONDS)


def test_generator_is_closed_when_the_client_is_gone(serve: Serve) -> None:
    closed = threading.Event()

    def source() -> Iterator[bytes]:
        try:
            while True:
                yield b"x" * 10000
        finally:
            closed.set()

    server = serve(lambda _: Response(200, [], source()))
    with open_socket(server) as sock:
        sock.sendall(GET)
        assert sock.recv(1000)
    assert closed.wait(TIMEOUT_SECONDS)


@pytest.mark.parametrize("kind", ["bytes", "file", "iterator"])
def test_a_client_that_does_not_read_is_dropped(serve: Serve, tmp_path: Path, kind: str) -> None:
    path = tmp_path / "file"
    with path.open("wb") as file:
        file.truncate(64 * 1024 * 1024)
    closed = threading.Event()

    def source() -> Iterator[bytes]:
        try:
            while True:
                yield b"x" * 65536
        finally:
            closed.set()

    def handler(_: Request) -> Response:
        if kind == "bytes":
            return Response(200, [], b"x" * 64 * 1024 * 1024)
        if kind == "file":
            return Response(200, [], FileSlice(path.open("rb"), 0, 64 * 1024 * 1024))
        return Response(200, [], source())

    server = serve(handler, limits=ServerLimits(write_seconds=0.2))
    with open_socket(server) as sock:
        sock.sendall(GET)
        assert sock.recv(1000)
        eventually(lambda: not server._connections, "the server drops the connection")
        assert len(read_all(sock)) < 64 * 1024 * 1024
    assert closed.is_set() == (kind == "iterator")


def test_stop_lets_a_busy_request_finish(serve: Serve) -> None:
    arrived = threading.Event()
    go = threading.Event()

    def handler(_: Request) -> Response:
        arrived.set()
        go.wait(TIMEOUT_SECONDS)
        return Response(200, [], b"finished")

    server = serve(handler)
    with open_socket(server) as sock:
        sock.sendall(GET)
        assert arrived.wait(TIMEOUT_SECONDS)
        stopping = threading.Thread(target=server.stop, args=(TIMEOUT_SECONDS,))
        stopping.start()
        until_refused(server)
        go.set()
        response = read_all(sock)
        stopping.join(TIMEOUT_SECONDS)
    assert response.endswith(b"finished")
    assert b"Connection: close\r\n" in response
    assert not stopping.is_alive()


def test_stop_ends_idle_silent_and_live_connections_at_once(serve: Serve) -> None:
    feed = LiveBody()
    server = serve(
        lambda request: (
            Response(200, [], feed, live=True)
            if request.path == "/watch"
            else Response(200, [], b"ok")
        )
    )
    with (
        open_socket(server) as idle,
        open_socket(server) as silent,
        open_socket(server) as watching,
    ):
        idle.sendall(GET)
        assert idle.recv(1000)
        watching.sendall(b"GET /watch HTTP/1.1\r\nHost: a\r\n\r\n")
        assert feed.reading.wait(TIMEOUT_SECONDS)
        server.stop(drain_seconds=TIMEOUT_SECONDS * 100)  # hangs if any of them delays it
        assert read_all(idle) == read_all(silent) == b""
        assert read_all(watching).endswith(b"0\r\n\r\n")


@pytest.mark.slow
def test_stop_aborts_after_the_drain_timeout(
    serve: Serve, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transfer is aborted, and a handler that never returns is logged."""
    monkeypatch.setattr("gpustack_delivery.httpd.server._ABORT_SECONDS", 5)  # the transfer's time
    caplog.set_level(logging.WARNING)
    arrived = threading.Event()
    go = threading.Event()

    def handler(request: Request) -> Response:
        if request.path == "/stuck":
            arrived.set()
            go.wait(TIMEOUT_SECONDS)
        return Response(200, [], b"x" * 64 * 1024 * 1024)

    server = serve(handler)
    with (
        open_socket(server) as reading_nothing,
        open_socket(server) as stuck,
    ):
        reading_nothing.sendall(GET)
        stuck.sendall(b"GET /stuck HTTP/1.1\r\nHost: a\r\n\r\n")
        assert reading_nothing.recv(1)
        assert arrived.wait(TIMEOUT_SECONDS)
        name = f"test:{stuck.getsockname()[1]}"
        server.stop(drain_seconds=0.1)
        assert f"handler was still busy in ['{name}']" in caplog.text
        go.set()
        for thread in threading.enumerate():
            if thread.name == name:
                thread.join(TIMEOUT_SECONDS)


def test_handler_may_stop_its_server(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    servers: list[Server] = []

    def handler(_: Request) -> Response:
        servers[0].stop(drain_seconds=0.0)
        return Response(200, [], b"too late")

    servers.append(serve(handler))
    with open_socket(servers[0]) as sock:
        sock.sendall(GET)
        assert read_all(sock) == b""
    assert not caplog.records


def test_server_starts_again_on_its_port(serve: Serve) -> None:
    server = serve()
    url = server.url
    server.stop()
    server.stop()  # idempotent
    server.start()
    assert server.url == url
    assert exchange(server, GET).startswith(b"HTTP/1.1 200 ")


def test_two_servers_cannot_share_a_port(serve: Serve) -> None:
    taken = Server(lambda _: Response(), name="second", port=serve().port)
    with pytest.raises(OSError, match="already in use"):
        taken.start()
    taken.stop()


def test_the_url_has_an_ipv6_address_in_brackets() -> None:
    with Server(lambda _: Response(), name="six", host="::1") as server:
        assert server.url == f"http://[::1]:{server.port}"
        with socket.create_connection(("::1", server.port), TIMEOUT_SECONDS) as sock:
            sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert read_all(sock).startswith(b"HTTP/1.1 200 ")
