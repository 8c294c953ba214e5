"""Responses: framing, files, streams and failures."""

import http.client
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from gpustack_delivery.httpd import FileSlice, Request, Response, Server
from tests.unit.httpd.conftest import (
    GET,
    TIMEOUT_SECONDS,
    LiveBody,
    Serve,
    exchange,
)


def http_client(server: Server) -> http.client.HTTPConnection:
    """Return an `http.client` connection to the server."""
    return http.client.HTTPConnection("127.0.0.1", server.port, timeout=TIMEOUT_SECONDS)


def test_head_is_answered_like_get_without_the_body(serve: Serve, tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"x" * 100)
    files = []
    feed = LiveBody()

    def handler(request: Request) -> Response:
        if request.path == "/file":
            files.append(path.open("rb"))
            return Response(200, [], FileSlice(files[-1], 0, 100))
        if request.path == "/feed":
            return Response(200, [], feed, live=True)
        return Response(200, [], b"body")

    server = serve(handler)
    for target, field in [
        (b"/bytes", b"Content-Length: 4\r\n"),
        (b"/file", b"Content-Length: 100\r\n"),
        (b"/feed", b"Transfer-Encoding: chunked\r\n"),
    ]:
        received = exchange(server, b"HEAD " + target + b" HTTP/1.1\r\nHost: a\r\n\r\n")
        assert field in received
        assert received.endswith(b"\r\n\r\n")
        assert received.count(b"Content-Length") <= 1
    assert files[0].closed
    assert feed.closed.is_set()


@pytest.mark.parametrize("status", [204, 304])
def test_204_and_304_have_neither_body_nor_length(serve: Serve, status: int) -> None:
    received = exchange(serve(lambda _: Response(status)), GET + GET)
    assert received.count(b"HTTP/1.1 %d " % status) == 2
    assert b"Content-Length" not in received


def test_large_bytes_arrive_whole(serve: Serve) -> None:
    body = bytes(range(256)) * 8000
    with closing(http_client(serve(lambda _: Response(200, [], body)))) as connection:
        connection.request("GET", "/")
        assert connection.getresponse().read() == body


def test_file_slice_is_sent_and_closed(serve: Serve, tmp_path: Path) -> None:
    path = tmp_path / "file"
    content = bytes(range(256)) * 40000
    path.write_bytes(content)
    files = []

    def handler(request: Request) -> Response:
        start, end = (int(number) for number in request.query.split("-"))
        files.append(path.open("rb"))
        return Response(200, [], FileSlice(files[-1], start, end - start))

    with closing(http_client(serve(handler))) as connection:
        for start, end in [(0, 0), (0, 1), (5, 900), (5, 3_000_000), (0, len(content))]:
            connection.request("GET", f"/?{start}-{end}")
            assert connection.getresponse().read() == content[start:end]
    assert all(file.closed for file in files)


@pytest.mark.parametrize("size", [1000, 1_000_000])
def test_a_file_shorter_than_declared_aborts_the_connection(
    serve: Serve, tmp_path: Path, caplog: pytest.LogCaptureFixture, size: int
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"x" * size)
    server = serve(lambda _: Response(200, [], FileSlice(path.open("rb"), 0, size + 1000)))
    with closing(http_client(server)) as connection:
        connection.request("GET", "/")
        with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
            connection.getresponse().read()
    server.stop()
    assert "ended 1000 bytes early" in caplog.text


def test_file_that_cannot_be_read_is_logged(
    serve: Serve, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A read error is not taken for a client that has disconnected."""
    server = serve(lambda _: Response(200, [], FileSlice((tmp_path / "file").open("wb"), 0, 9)))
    exchange(server, GET)
    server.stop()
    assert "its file cannot be read: Bad file descriptor" in caplog.text


def test_iterator_is_sent_in_chunks(serve: Serve) -> None:
    received = exchange(
        serve(lambda _: Response(200, [], iter([b"ab", b"", b"c" * 20]))), GET + GET
    )
    assert received.count(b"\r\n\r\n2\r\nab\r\n14\r\n" + b"c" * 20 + b"\r\n0\r\n\r\n") == 2


def test_iterator_for_http_1_0_ends_with_the_connection(serve: Serve) -> None:
    server = serve(lambda _: Response(200, [], iter([b"ab", b"c"])))
    received = exchange(server, b"GET / HTTP/1.0\r\n\r\n")
    assert received.endswith(b"\r\n\r\nabc")
    assert b"Transfer-Encoding" not in received


def test_iterator_that_fails_is_cut_and_closed(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    closed = threading.Event()

    def source() -> Iterator[bytes]:
        try:
            yield b"ab"
            raise RuntimeError("the source broke")
        finally:
            closed.set()

    server = serve(lambda _: Response(200, [], source()))
    assert b"0\r\n\r\n" not in exchange(server, GET)
    assert closed.is_set()
    server.stop()
    assert "the source broke" in caplog.text


def test_handler_failure_is_500_and_the_connection_lives_on(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    """A handler's exception is logged, and its text does not reach the client."""

    def handler(request: Request) -> Response:
        if request.path == "/fail":
            raise RuntimeError("secret reason")
        return Response(200, [], b"fine")

    server = serve(handler)
    received = exchange(server, b"GET /fail?signature=x HTTP/1.1\r\nHost: a\r\n\r\n" + GET)
    assert received.startswith(b"HTTP/1.1 500 ")
    assert received.endswith(b"fine")
    assert b"secret reason" not in received
    assert "GET /fail failed" in caplog.text
    assert "signature" not in caplog.text


@pytest.mark.parametrize(
    "response",
    [
        Response(200, [("X-Split", "a\r\nSet-Cookie: b")]),
        Response(200, [("X\r\nY", "a")]),
        Response(200, [("X-Wide", "\u2713")]),
        Response(200, [("Transfer-Encoding", "chunked")]),
        Response(200, [("Content-Length", "7")], b"four"),
        Response(200, [("Connection", "close")]),
    ],
)
def test_invalid_responses_become_500(serve: Serve, response: Response) -> None:
    received = exchange(serve(lambda _: response), GET)
    assert received.startswith(b"HTTP/1.1 500 ")
    assert b"Set-Cookie" not in received


def test_a_client_may_ask_to_close_the_connection(serve: Serve) -> None:
    raw_request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: x, Close\r\n\r\n"
    received = exchange(serve(), raw_request + GET)
    assert received.count(b"HTTP/1.1 200") == 1
    assert received.count(b"Connection: close\r\n") == 1


def test_the_done_callback_runs_once_for_each_response(serve: Serve, tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"x" * 1000)
    over: list[str] = []

    def handler(request: Request) -> Response:
        response = Response(body=b"four", done=lambda: over.append(request.path))
        if request.path == "/file":
            response.body = FileSlice(path.open("rb"), 10, 100)
        elif request.path == "/short":
            response.body = FileSlice(path.open("rb"), 990, 100)
        return response

    server = serve(handler)
    for raw_request in ("GET /bytes", "GET /file", "GET /short", "HEAD /bytes"):
        exchange(server, f"{raw_request} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    assert over == ["/bytes", "/file", "/short", "/bytes"]
