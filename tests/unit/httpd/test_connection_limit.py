"""At the connection limit, waiting connections are evicted and busy ones are not."""

import threading

import pytest

from gpustack_delivery.httpd import Request, Response, ServerLimits
from spec_tests.waiting import eventually
from tests.unit.httpd.conftest import (
    GET,
    TIMEOUT_SECONDS,
    Connect,
    Serve,
    exchange,
    read_all,
)

MAX_CONNECTIONS = 4
# What a client has sent before it stalls.
STALLED_REQUESTS = {
    "silent": b"",
    "within the head": b"GET / HTTP/1.1\r\nHo",
    "within the body": b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nx",
    "after an answer": GET,
    "refused": b"nonsense\r\n\r\n",
    "not reading": b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n",
}


def respond(request: Request) -> Response:
    """Respond with two bytes, or with more than the socket buffers hold."""
    if request.path == "/large":
        return Response(200, [], b"x" * (64 << 20))
    return Response(200, [], b"ok")


@pytest.mark.parametrize("sent", STALLED_REQUESTS.values(), ids=STALLED_REQUESTS.keys())
def test_stalled_clients_do_not_block_new_ones(serve: Serve, connect: Connect, sent: bytes) -> None:
    server = serve(respond, limits=ServerLimits(connections=MAX_CONNECTIONS))
    for _ in range(3 * MAX_CONNECTIONS):
        connect(server, sent)
        assert exchange(server, GET).endswith(b"ok")


def test_the_longest_idle_connection_is_evicted_first(serve: Serve, connect: Connect) -> None:
    server = serve(respond, limits=ServerLimits(connections=3))
    clients = []
    for _ in range(3):  # sequentially, so that each has been idle longer than the next
        clients.append(connect(server, GET))
        assert clients[-1].recv(1000)
        eventually(lambda: all(each.waiting_since for each in server._connections))
    active, silent, later = clients
    active.sendall(GET)
    assert active.recv(1000)
    eventually(lambda: all(each.waiting_since for each in server._connections))
    assert connect(server, GET).recv(1000)
    assert read_all(silent) == b""
    for client in (active, later):
        client.sendall(GET)
        assert client.recv(1000)


def test_busy_connections_are_not_evicted(serve: Serve, connect: Connect) -> None:
    """A new client waits while all connections are busy, and each gets its response."""
    go = threading.Event()
    busy = threading.Semaphore(0)

    def handler(_: Request) -> Response:
        busy.release()
        go.wait(TIMEOUT_SECONDS)
        return Response(200, [], b"whole")

    server = serve(handler, limits=ServerLimits(connections=2))
    clients = [connect(server, GET) for _ in range(2)]
    for _ in clients:
        assert busy.acquire(timeout=TIMEOUT_SECONDS)
    clients.append(connect(server, GET))
    assert not busy.acquire(timeout=0.15)
    go.set()
    for client in clients:
        assert client.recv(1000).endswith(b"whole")


def test_eviction_leaks_no_threads(serve: Serve, connect: Connect) -> None:
    server = serve(respond, limits=ServerLimits(connections=MAX_CONNECTIONS))
    for _ in range(10 * MAX_CONNECTIONS):
        connect(server, b"")

    def threads() -> int:
        return sum(thread.name.startswith("test:") for thread in threading.enumerate())

    assert connect(server, GET).recv(1000)
    eventually(lambda: threads() <= MAX_CONNECTIONS, "the end of the threads")
