"""The memory budget for large request bodies: its limit, release and eviction."""

import socket
import threading
from collections.abc import Iterator

import pytest

from gpustack_delivery.httpd import Request, Response, ServerLimits
from tests.unit.httpd.conftest import (
    GET,
    TIMEOUT_SECONDS,
    Connect,
    Serve,
    exchange,
    read_all,
)

HEAD = 1024
BODY = 4096
TIGHT = ServerLimits(
    head_bytes=HEAD, body_bytes=BODY, bodies_bytes=2 * BODY, budget_wait_seconds=0.1
)
LONG_WAIT = ServerLimits(
    head_bytes=HEAD, body_bytes=BODY, bodies_bytes=2 * BODY, budget_wait_seconds=TIMEOUT_SECONDS
)
ANNOUNCED = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n"
CHUNKED = b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
LARGE = ANNOUNCED % BODY + b"x" * BODY
EXPECT_CONTINUE = (ANNOUNCED % BODY).replace(b"Host", b"Expect: 100-continue\r\nHost")


class BlockingHandler:
    """A handler that blocks on every request that has a body, until `go` is set."""

    def __init__(self) -> None:
        self.entered = threading.Semaphore(0)
        self.go = threading.Event()

    def __call__(self, request: Request) -> Response:
        if request.body:
            self.entered.release()
            self.go.wait(TIMEOUT_SECONDS)
        return Response(200, [], b"whole")


@pytest.fixture
def busy() -> Iterator[BlockingHandler]:
    """Yield a handler that is released when the test ends."""
    busy = BlockingHandler()
    yield busy
    busy.go.set()


@pytest.mark.parametrize(
    "sent", [LARGE, CHUNKED + b"%x\r\n" % BODY], ids=["with a length", "chunked"]
)
def test_an_exhausted_budget_is_a_503(
    serve: Serve, connect: Connect, busy: BlockingHandler, sent: bytes
) -> None:
    server = serve(busy, limits=TIGHT)
    clients = [connect(server, LARGE) for _ in range(2)]
    for _ in clients:
        assert busy.entered.acquire(timeout=TIMEOUT_SECONDS)
    refusal = exchange(server, sent)
    assert refusal.startswith(b"HTTP/1.1 503 ")
    assert b"\r\nRetry-After: 1\r\n" in refusal
    busy.go.set()
    for client in clients:
        assert client.recv(1000).endswith(b"whole")


def test_small_bodies_need_no_budget(serve: Serve, connect: Connect, busy: BlockingHandler) -> None:
    server = serve(busy, limits=LONG_WAIT)
    for _ in range(2):
        connect(server, LARGE)
        assert busy.entered.acquire(timeout=TIMEOUT_SECONDS)
    assert exchange(server, GET).endswith(b"whole")
    connect(server, ANNOUNCED % HEAD + b"x" * HEAD)
    assert busy.entered.acquire(timeout=TIMEOUT_SECONDS)


def test_a_request_waits_for_budget(serve: Serve, connect: Connect, busy: BlockingHandler) -> None:
    server = serve(busy, limits=LONG_WAIT)
    clients = [connect(server, LARGE) for _ in range(2)]
    for _ in clients:
        assert busy.entered.acquire(timeout=TIMEOUT_SECONDS)
    clients.append(connect(server, LARGE))
    busy.go.set()
    for client in clients:
        assert client.recv(1000).endswith(b"whole")


def test_a_slow_upload_is_evicted(serve: Serve, connect: Connect) -> None:
    server = serve(limits=TIGHT)
    slow = []
    for _ in range(2):
        slow.append(connect(server, EXPECT_CONTINUE))
        assert slow[-1].recv(1000).startswith(b"HTTP/1.1 100 ")
    assert exchange(server, LARGE).startswith(b"HTTP/1.1 200 ")
    assert read_all(slow[0]) == b""
    slow[1].sendall(b"x" * BODY)
    assert slow[1].recv(1000).startswith(b"HTTP/1.1 200 ")


ENDINGS = {
    "answered": LARGE,
    "left within the body": ANNOUNCED % BODY + b"x",
    "malformed": CHUNKED + b"nonsense\r\n",
    "too large": CHUNKED + b"%x\r\n" % (BODY + 1),
    "another expectation": LARGE.replace(b"Host", b"Expect: tea\r\nHost"),
}


@pytest.mark.parametrize("sent", ENDINGS.values(), ids=ENDINGS.keys())
def test_budget_is_released_however_a_request_ends(serve: Serve, sent: bytes) -> None:
    server = serve(limits=LONG_WAIT)
    for _ in range(3):
        exchange(server, sent)
    assert exchange(server, LARGE).startswith(b"HTTP/1.1 200 ")


def test_no_100_continue_without_budget(
    serve: Serve, connect: Connect, busy: BlockingHandler
) -> None:
    server = serve(busy, limits=TIGHT)
    for _ in range(2):
        connect(server, LARGE)
        assert busy.entered.acquire(timeout=TIMEOUT_SECONDS)
    client = connect(server, EXPECT_CONTINUE)
    client.shutdown(socket.SHUT_WR)
    assert read_all(client).startswith(b"HTTP/1.1 503 ")
