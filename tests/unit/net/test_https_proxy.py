"""Requests through an https proxy: TLS inside TLS, which urllib3 does not represent as a socket."""

import select
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from gpustack_delivery.net.http import Http, OpenRequest, TransportError
from tests.unit.net.helpers import call_and_stream, get
from tests.unit.origin import HANG_UP, Origin, ReceivedRequest, ResponseWriter, tls_context_and_ca

BODY = bytes(range(250)) * 400


def respond(seen: ReceivedRequest, wire: ResponseWriter) -> None:
    """Send the body; that of /stalled lacks its last byte."""
    wire.respond(200, BODY, Content_Length=str(len(BODY) + (seen.target == "/stalled")))


@pytest.fixture
def client() -> Iterator[Http]:
    """Yield a client that reaches hub.example through an https proxy."""
    context, ca_pem = tls_context_and_ca("hub.example", "127.0.0.1")

    def tunnel(_: ReceivedRequest, wire: ResponseWriter) -> str:
        wire.send(b"HTTP/1.1 200 Connected\r\n\r\n")
        # One thread for both directions: two must not share a TLS connection.
        with socket.create_connection(("127.0.0.1", hub.port)) as other:
            sinks = {wire._sock: other, other: wire._sock}
            while True:
                for source in select.select(list(sinks), [], [])[0]:
                    data = source.recv(65536)
                    if not data:
                        return HANG_UP
                    sinks[source].sendall(data)

    with (
        Origin(respond, tls=context) as hub,
        Origin(tunnel, tls=context) as proxy,
        closing(Http(proxy=proxy.url, ca_pem=ca_pem, environment={})) as http,
    ):
        yield http
        assert proxy.connections == 1


@call_and_stream
def test_bodies_arrive_over_one_tunnel(client: Http, via: str) -> None:
    assert [get(client, via, "https://hub.example/x") for _ in range(2)] == [BODY, BODY]


def test_a_stalled_request_can_be_aborted(client: Http) -> None:
    open_request = OpenRequest()
    view = memoryview(bytearray(len(BODY)))
    left = len(BODY)
    with closing(client.stream("https://hub.example/stalled", open_request=open_request)) as stream:
        while left:
            left -= stream.read_into(view)
        open_request.abort()
        with pytest.raises(TransportError) as raised:
            stream.read_into(view)
    assert "timeout" not in str(raised.value)
