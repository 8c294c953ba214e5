"""The deadline of a call holds against responses that never end."""

import gzip
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import responses

from gpustack_delivery.errors import HostError
from gpustack_delivery.net.http import Http, TransportError
from gpustack_delivery.net.slow_servers import SlowServers
from gpustack_delivery.worker.plugin_port import PluginPort
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter, tls_context_and_ca

_OK = b"HTTP/1.1 200 OK\r\n"
_CHUNKED = _OK + b"Transfer-Encoding: chunked\r\n\r\n"
_ZIPPED = _OK + b"Content-Encoding: gzip\r\n\r\n"

ENDLESS = {
    "interim answers": (b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
    "a status line": (b"HTTP/1.1 200 ", b"a"),
    "a header": (_OK + b"X: ", b"a"),
    "a body": (_OK + b"Content-Length: 1000000000000\r\n\r\n", b"a"),
    "a chunk's extension": (_CHUNKED + b"5;", b"a"),
    "trailers": (_CHUNKED + b"0\r\n", b"a: b\r\n"),
    "compressed nothing": (_ZIPPED, gzip.compress(b"")),
}


@pytest.fixture
def http() -> Iterator[Http]:
    """Yield a client with a short timeout that ignores the machine's proxy variables."""
    http = Http(environment={}, timeout_seconds=0.2)
    yield http
    http.close()


def endless(first: bytes, again: bytes, wire: ResponseWriter) -> None:
    """Send `first`, then repeat `again` until the client disconnects."""
    wire.send(first)
    while not wire.hung_up(0.01):
        wire.send(again)


@pytest.mark.parametrize("what", ENDLESS)
def test_an_endless_response_times_out(http: Http, what: str) -> None:
    with (
        Origin(lambda seen, wire: endless(*ENDLESS[what], wire)) as origin,
        pytest.raises(TransportError, match="a timeout"),
    ):
        http.call("GET", origin.url)


def test_proxy_that_never_opens_the_tunnel_is_a_timeout() -> None:
    with Origin(lambda seen, wire: endless(*ENDLESS["a header"], wire)) as proxy:
        http = Http(environment={"HTTPS_PROXY": proxy.url}, timeout_seconds=0.2)
        with pytest.raises(TransportError, match="a timeout"):
            http.call("GET", "https://hub.invalid/")
        http.close()


@pytest.mark.parametrize("what", ["interim answers", "a header", "a body", "trailers"])
def test_an_endless_plugin_response_times_out(what: str) -> None:
    """A plugin cannot block the worker's progress request."""
    terms, _ = tls_context_and_ca()
    with (
        Origin(lambda seen, wire: endless(*ENDLESS[what], wire), terms) as plugin,
        pytest.raises(HostError),
    ):
        PluginPort().read("127.0.0.1", plugin.port, timeout_seconds=0.3)


def test_body_of_a_redirect_is_never_read() -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if seen.target == "/there":
            wire.respond(200, b"here")
            return
        head = b"HTTP/1.1 302 Found\r\nLocation: /there\r\nContent-Length: 1000000000000\r\n\r\n"
        endless(head, b"a", wire)

    with Origin(handler) as origin, closing(Http(environment={})) as http:
        assert http.call("GET", origin.url).body == b"here"


def test_a_timeout_extends_the_next_read_timeout_but_not_the_connect_timeout() -> None:
    waits = [30, 60, 120, 120]
    slow = SlowServers()
    url = "https://mirror.example/api"
    with responses.RequestsMock() as web:
        web.get(url, body=TimeoutError())
        for _ in waits:
            with (
                closing(Http(environment={}, slow_servers=slow)) as http,
                pytest.raises(TransportError, match="a timeout"),
            ):
                http.call("GET", url)
        sent: list[Any] = [call.request for call in web.calls]
    assert [request.req_kwargs["timeout"] for request in sent] == [(30, wait) for wait in waits]
    assert slow.factor("https://other.example/api") == 1
