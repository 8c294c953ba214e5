"""Tests edge cases of the emulator's HTTP server."""

import http.client
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from emulator.certificates import Authority, server_context
from emulator.http_server import FileSlice, Request, Response, Server

_TIMEOUT_SECONDS = 30.0
HEAD = b"POST /a?b=c HTTP/1.1\r\nHost: x\r\n"


def echo(request: Request) -> Response:
    return Response(200, body=f"{request.path} {request.query} ".encode() + request.body)


@pytest.fixture
def server() -> Iterator[Server]:
    with Server(echo, name="echo") as running:
        yield running


def send_raw(server: Server, *parts: bytes) -> bytes:
    """Send raw bytes, close the sending side, and return the whole response."""
    with socket.create_connection(("127.0.0.1", server.port), _TIMEOUT_SECONDS) as client:
        for part in parts:
            client.sendall(part)
        client.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: client.recv(65536), b""))


def test_sized_and_chunked_bodies_are_read_on_one_connection(server: Server) -> None:
    measured = HEAD + b"Content-Length: 3\r\n\r\none"
    chunked = HEAD + b"Transfer-Encoding: chunked\r\n\r\n2\r\ntw\r\n1\r\no\r\n0\r\n\r\n"
    response = send_raw(server, measured, chunked)
    assert response.count(b"HTTP/1.1 200 OK") == 2
    assert b"/a b=c one" in response
    assert response.endswith(b"/a b=c two")


@pytest.mark.parametrize(
    "cut", [HEAD, HEAD + b"Content-Le", HEAD + b"Content-Length: 9\r\n\r\nhalf"]
)
def test_incomplete_request_is_ignored(server: Server, cut: bytes) -> None:
    assert send_raw(server, cut) == b""


def test_malformed_request_ends_its_connection(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    """The error is logged, and the next client is served."""
    assert send_raw(server, b"nonsense\r\n\r\n") == b""
    assert "failed" in caplog.text
    assert send_raw(server, HEAD + b"\r\n").startswith(b"HTTP/1.1 200 OK")


def test_a_file_range_is_sent_over_tls(tmp_path: Path) -> None:
    """A file range is sent completely. If the file has shrunk, the connection is aborted."""
    content = bytes(range(256)) * 20_000
    path = tmp_path / "file"
    path.write_bytes(content)

    def serve(request: Request) -> Response:
        extra = 10 if request.path == "/shrunk" else 0
        return Response(200, body=FileSlice(path.open("rb"), 7, len(content) - 7 + extra))

    authority = Authority("test")
    tls = server_context(authority.issue("files", ["127.0.0.1"]))
    trust = ssl.create_default_context(cadata=authority.certificate_pem)
    with Server(serve, name="files", tls=tls) as server:
        client = http.client.HTTPSConnection(
            "127.0.0.1", server.port, context=trust, timeout=_TIMEOUT_SECONDS
        )
        with closing(client):
            client.request("GET", "/")
            assert client.getresponse().read() == content[7:]
            client.request("GET", "/shrunk")
            with pytest.raises(http.client.IncompleteRead):
                client.getresponse().read()
