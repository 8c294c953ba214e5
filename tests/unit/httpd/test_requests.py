"""Request parsing: valid, malformed, slow and hostile input."""

import http.client
import re
import socket
import threading
from contextlib import closing

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gpustack_delivery.httpd import Request, Response, Server, ServerLimits, wildcard_address
from tests.unit.httpd.conftest import (
    GET,
    TIMEOUT_SECONDS,
    Serve,
    echo,
    exchange,
    open_socket,
    read_all,
)

STATUS = re.compile(rb"HTTP/1\.1 (\d{3}) ")


def statuses(response: bytes) -> list[int]:
    """Return the status of every response in a byte stream."""
    return [int(status) for status in STATUS.findall(response)]


def test_get_is_served(serve: Serve) -> None:
    response = exchange(serve(), b"GET /a%20b?x=%31&y HTTP/1.1\r\nHost: h\r\n\r\n")
    assert response.endswith(b"\r\n\r\nGET /a%20b x=%31&y ")
    assert b"Content-Length: 19\r\n" in response


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", 400),  # no Host
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: a\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX : y\r\n\r\n", 400),  # space before the colon
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: a\x00b\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: a\rb\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nnocolon\r\n\r\n", 400),
        (b"GET  / HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET / HTTP/1.1 \r\nHost: a\r\n\r\n", 400),
        (b"GET a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET * HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET /#top HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET /\xc3\xa9 HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"G@T / HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", 400),  # TLS to a plain port
        (b"GET / HTTP/2.0\r\nHost: a\r\n\r\n", 505),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        (b"GET / HTTP/1.1\r\nHost: a\r\n" + b"X: y\r\n" * 200 + b"\r\n", 431),
        (b"GET /" + b"a" * 70000 + b" HTTP/1.1\r\nHost: a\r\n\r\n", 431),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999\r\n\r\n", 413),
    ],
)
def test_a_malformed_request_is_refused_and_ends_the_connection(
    serve: Serve, request_bytes: bytes, status: int
) -> None:
    server = serve()
    response = exchange(server, request_bytes + b"GET /second HTTP/1.1\r\nHost: a\r\n\r\n")
    assert statuses(response) == [status]
    assert b"Connection: close\r\n" in response
    assert statuses(exchange(server, GET)) == [200]


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        (b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n", 400),
        (b"Transfer-Encoding: chunked\r\nContent-Length: 3\r\n", 400),
        (b"Content-Length: 3\r\nContent-Length: 4\r\n", 400),
        (b"Content-Length: 3, 4\r\n", 400),
        (b"Content-Length: +3\r\n", 400),
        (b"Content-Length: -3\r\n", 400),
        (b"Content-Length: 0x3\r\n", 400),
        (b"Content-Length: \xb2\r\n", 400),  # a digit only to str.isdigit
        (b"Content-Length:\r\n", 400),
        (b"Content-Length: " + b"1" * 5000 + b"\r\n", 400),
        (b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", 501),
        (b"Transfer-Encoding: gzip, chunked\r\n", 501),
        (b"Transfer-Encoding: identity\r\n", 501),
        (b"Transfer-Encoding: \x0bchunked\r\n", 400),
    ],
)
def test_ambiguous_length_is_refused(serve: Serve, fields: bytes, status: int) -> None:
    """A request whose length two parties could read differently is refused before its body."""
    head = b"POST / HTTP/1.1\r\nHost: a\r\n" + fields + b"\r\n"
    smuggled = b"0\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"
    assert statuses(exchange(serve(), head + smuggled)) == [status]


def test_transfer_encoding_needs_http_1_1(serve: Serve) -> None:
    request = b"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
    assert statuses(exchange(serve(), request)) == [400]


@pytest.mark.parametrize(
    "chunks",
    [
        b"3\r\nabc\r\n0\r\n\r\n",
        b"1\r\na\r\n2;name=value\r\nbc\r\n000\r\nTrailer: x\r\n\r\n",
        b"1 \r\na\r\n02\r\nbc\r\n0\r\n\r\n",
    ],
)
def test_chunked_body_is_joined(serve: Serve, chunks: bytes) -> None:
    """Chunks become one body; extensions and trailers are read and dropped."""
    head = b"PUT /c HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    response = exchange(serve(), head + chunks + b"GET /next HTTP/1.1\r\nHost: a\r\n\r\n")
    assert statuses(response) == [200, 200]
    assert b"PUT /c  abc" in response


@pytest.mark.parametrize(
    ("chunks", "status"),
    [
        (b"x\r\nabc\r\n0\r\n\r\n", 400),
        (b"0x3\r\nabc\r\n0\r\n\r\n", 400),
        (b"+3\r\nabc\r\n0\r\n\r\n", 400),
        (b"3\nabc\r\n0\r\n\r\n", 400),
        (b"3\r\nabcdef\r\n0\r\n\r\n", 400),  # longer than its size
        (b"\r\nabc", 400),
        (b"0\r\nGET /next HTTP/1.1\r\nHost: a\r\n\r\n", 400),  # the final line is missing
        (b"0\r\nTrailer: \x00\r\n\r\n", 400),
        (b"1;" + b"x" * 140_000 + b"\r\na\r\n0\r\n\r\n", 431),
        (b"0\r\n" + b"Trailer: x\r\n" * 12_000 + b"\r\n", 431),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_malformed_chunks_are_refused(serve: Serve, chunks: bytes, status: int) -> None:
    head = b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert statuses(exchange(serve(), head + chunks)) == [status]


def test_pipelined_requests_are_answered_in_order(serve: Serve) -> None:
    requests = b"".join(b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % n for n in range(20))
    response = exchange(serve(), requests)
    assert re.findall(rb"GET /(\d+)", response) == [b"%d" % n for n in range(20)]


def test_a_request_may_arrive_byte_by_byte(serve: Serve) -> None:
    request = b"POST /p HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nConnection: close\r\n\r\nbody"
    with open_socket(serve()) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for position in range(len(request)):
            sock.sendall(request[position : position + 1])
        assert read_all(sock).endswith(b"POST /p  body")


def test_an_absolute_target_loses_its_scheme_and_authority(serve: Serve) -> None:
    absolute = b"GET http://proxy:1/a?b HTTP/1.1\r\nHost: a\r\n\r\n"
    assert exchange(serve(), absolute).endswith(b"GET /a b ")


def test_the_limits_hold_for_a_request_that_arrives_at_once(serve: Serve) -> None:
    server = serve(limits=ServerLimits(head_bytes=100, body_bytes=10))
    long_head = b"GET /" + b"a" * 100 + b" HTTP/1.1\r\nHost: a\r\n\r\n"
    assert statuses(exchange(server, long_head)) == [431]
    chunked = b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert statuses(exchange(server, chunked + b"6\r\nabcdef\r\n" * 2 + b"0\r\n\r\n")) == [413]


def test_a_refusal_does_not_quote_the_request(serve: Serve) -> None:
    response = exchange(serve(), b"GET / HTTP/1.1\r\nHost: a\r\nAuthorization : planted\r\n\r\n")
    assert statuses(response) == [400]
    assert b"planted" not in response


def test_headers_are_a_case_insensitive_multimap(serve: Serve) -> None:
    seen: list[Request] = []

    def handler(request: Request) -> Response:
        seen.append(request)
        return Response()

    exchange(serve(handler), b"GET / HTTP/1.1\r\nhost: a\r\nX-Two: 1\r\nx-two:  2 \r\n\r\n")
    headers = seen[0].headers
    assert headers.get("HOST") == "a"
    assert headers.get("none") is None
    assert headers.get_all("X-TWO") == ["1", "2"]
    assert list(headers.items()) == [("host", "a"), ("X-Two", "1"), ("x-two", "2")]
    assert "x-TWO" in headers
    assert repr(headers) == "Headers(host, X-Two, x-two)"


def test_expect_gets_100_continue_before_the_body(serve: Serve) -> None:
    with open_socket(serve()) as sock:
        sock.sendall(
            b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nExpect: 100-continue\r\n"
            b"Connection: close\r\n\r\n"
        )
        assert sock.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        sock.sendall(b"ok")
        assert read_all(sock).endswith(b"PUT /  ok")


def test_expect_gets_413_for_a_body_over_the_limit(serve: Serve) -> None:
    server = serve(limits=ServerLimits(body_bytes=10))
    request = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 11\r\nExpect: 100-continue\r\n\r\n"
    assert statuses(exchange(server, request)) == [413]


def test_response_survives_an_oversized_upload(serve: Serve) -> None:
    """A client still sending a refused body reads the refusal, not a reset."""
    server = serve(limits=ServerLimits(body_bytes=10))
    with closing(
        http.client.HTTPConnection("127.0.0.1", server.port, timeout=TIMEOUT_SECONDS)
    ) as connection:
        connection.request("POST", "/", body=b"x" * 500_000)
        assert connection.getresponse().status == 413


@pytest.mark.slow
def test_slow_head_is_answered_408_and_blocks_nobody(serve: Serve) -> None:
    server = serve(limits=ServerLimits(header_seconds=5))
    with open_socket(server) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n")
        assert statuses(exchange(server, GET)) == [200]
        sock.settimeout(0.02)
        response = b""
        while not response:
            try:
                response = sock.recv(1000)
            except TimeoutError:
                sock.sendall(b"X")  # never quiet, never done
        assert statuses(response) == [408]


def test_slow_body_is_answered_408(serve: Serve) -> None:
    server = serve(limits=ServerLimits(body_seconds=0.1))
    with open_socket(server) as sock:
        sock.sendall(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nab")
        assert statuses(read_all(sock)) == [408]


def test_idle_connections_are_closed_without_a_response(serve: Serve) -> None:
    with open_socket(serve(limits=ServerLimits(header_seconds=0.1))) as sock:
        assert read_all(sock) == b""
    with open_socket(serve(limits=ServerLimits(idle_seconds=0.1))) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert statuses(read_all(sock)) == [200]


@settings(
    max_examples=60,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(
    bodies=st.lists(st.lists(st.binary(min_size=1, max_size=40), max_size=4), max_size=4),
    cuts=st.lists(st.integers(min_value=1, max_value=60), max_size=12),
)
def test_framing_does_not_depend_on_the_network(
    serve: Serve, bodies: list[list[bytes]], cuts: list[int]
) -> None:
    seen: list[bytes] = []

    def handler(request: Request) -> Response:
        seen.append(request.body)
        return Response()

    stream = b""
    for number, pieces in enumerate(bodies):
        head = b"PUT / HTTP/1.1\r\nHost: a\r\n"
        if number % 2:
            stream += head + b"Transfer-Encoding: chunked\r\n\r\n"
            stream += b"".join(b"%X\r\n%b\r\n" % (len(piece), piece) for piece in pieces)
            stream += b"0\r\n\r\n"
        else:
            body = b"".join(pieces)
            stream += head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    server = serve(handler)
    with open_socket(server) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for cut in cuts:
            sock.sendall(stream[:cut])
            stream = stream[cut:]
        sock.sendall(stream)
        sock.shutdown(socket.SHUT_WR)
        assert statuses(read_all(sock)) == [200] * len(bodies)
    server.stop()
    assert seen == [b"".join(pieces) for pieces in bodies]


FRAGMENTS = st.sampled_from(
    [
        b"GET / HTTP/1.1\r\n", b"POST / HTTP/1.1\r\n", b"HEAD /x?y HTTP/1.0\r\n", b"Host: a\r\n",
        b"Content-Length: 5\r\n", b"Content-Length: 0\r\n", b"Transfer-Encoding: chunked\r\n",
        b"Connection: close\r\n", b"Expect: 100-continue\r\n", b"\r\n", b"\n", b"\r", b"0\r\n\r\n",
        b"5\r\nhello\r\n", b"hello", b"\x00", b"\xff" * 40, b": ", b" ", b"HTTP/9.9",
    ]
)  # fmt: skip


@settings(
    max_examples=150,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(pieces=st.lists(st.one_of(FRAGMENTS, st.binary(max_size=30)), max_size=12))
def test_hostile_bytes_never_kill_the_server(serve: Serve, pieces: list[bytes]) -> None:
    died: list[object] = []
    hook = threading.excepthook
    threading.excepthook = died.append
    try:
        server = serve()
        response = exchange(server, b"".join(pieces))
        server.stop()
    finally:
        threading.excepthook = hook
    assert not died
    assert not response or response.startswith(b"HTTP/1.1 ")
    assert set(statuses(response)) <= {100, 200, 400, 408, 413, 431, 501, 505}


@pytest.mark.needs("ipv6")
@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_the_wildcard_address_is_dual_stack(address: str) -> None:
    with (
        Server(echo, name="test", host=wildcard_address()) as server,
        socket.create_connection((address, server.port), TIMEOUT_SECONDS) as sock,
    ):
        sock.sendall(GET)
        sock.shutdown(socket.SHUT_WR)
        assert read_all(sock).startswith(b"HTTP/1.1 200 ")
