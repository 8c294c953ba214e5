"""The HTTP client's connections: certificates, proxies and aborts."""

import select
import socket
import ssl
import struct
import threading
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest

from gpustack_delivery.net.http import Http, OpenRequest, TransportError
from gpustack_delivery.redaction import Token
from tests.unit.fakes import refusing_address
from tests.unit.net.helpers import (
    call_and_stream,
    get,
    read_all,
)
from tests.unit.origin import (
    HANG_UP,
    Handler,
    Origin,
    ReceivedRequest,
    ResponseWriter,
    tls_context_and_ca,
)

TOKEN = Token("hf_canary")


@call_and_stream
def test_an_unknown_ca_is_rejected_unless_configured_or_unverified(http: Http, via: str) -> None:
    context, ca_pem = tls_context_and_ca()
    trusting = Http(ca_pem=ca_pem, environment={})
    unverified = Http(verify=False, environment={})
    with Origin(lambda seen, wire: wire.respond(200, b"ok"), tls=context) as origin:
        with pytest.raises(TransportError, match="a certificate of an unknown authority"):
            get(http, via, origin.url)
        for client in (trusting, unverified):
            assert get(client, via, origin.url) == b"ok"
    trusting.close()
    unverified.close()


def test_a_ca_bundle_adds_to_the_system_cas() -> None:
    _, ca_pem = tls_context_and_ca()
    before = ssl.create_default_context().cert_store_stats()["x509_ca"]
    client = Http(ca_pem=ca_pem, environment={})
    assert client._context.cert_store_stats()["x509_ca"] == before + 1
    client.close()


def tunnel_to(target: Origin) -> Handler:
    """Return a proxy's handler that connects every CONNECT request to one server."""

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> str:
        assert seen.method == "CONNECT"
        wire.send(b"HTTP/1.1 200 Connected\r\n\r\n")
        wire.splice(target.port)
        return HANG_UP

    return handler


@call_and_stream
def test_https_goes_through_the_proxy_by_name(via: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The proxy gets a CONNECT by name and no token; noProxy hosts bypass it."""
    context, ca_pem = tls_context_and_ca("hub.example")
    with (
        Origin(lambda seen, wire: wire.respond(200, b"ok"), tls=context) as hub,
        Origin(tunnel_to(hub)) as proxy,
    ):
        client = Http(proxy=proxy.url, no_proxy="direct.example", ca_pem=ca_pem, environment={})
        assert get(client, via, "https://hub.example/x", TOKEN) == b"ok"
        monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
        with pytest.raises(TransportError, match=r"^a host name"):  # not "the proxy: …"
            client.call("GET", "https://direct.example:1/x")
        client.close()
        assert [seen.target for seen in proxy.seen] == ["hub.example:443"]
        assert "authorization" not in proxy.seen[0].headers
        assert hub.seen[0].headers["authorization"] == "Bearer hf_canary"


@call_and_stream
@pytest.mark.parametrize(
    ("response", "words"),
    [
        (b"HTTP/1.1 407 canary\r\nContent-Length: 0\r\n\r\n", "the proxy answered HTTP 407"),
        (b"HTTP/1.1 502 canary\r\nContent-Length: 0\r\n\r\n", "the proxy answered HTTP 502"),
        (None, "the proxy: a connection that was refused"),
    ],
)
def test_proxy_errors_are_attributed_to_the_proxy(
    via: str, response: bytes | None, words: str
) -> None:
    """The message has the proxy's status code but none of its text."""

    def refuse(_: ReceivedRequest, wire: ResponseWriter) -> object:
        wire.send(response or b"")
        return HANG_UP

    with Origin(refuse) as proxy, refusing_address() as address:
        url = proxy.url if response else f"http://{address}"
        client = Http(proxy=url, environment={})
        target = "https://hub.example/x"
        with pytest.raises(TransportError) as raised:
            get(client, via, target)
        client.close()
    assert str(raised.value) == words
    assert "canary" not in raised.value.detail


def test_environment_proxy_may_carry_credentials() -> None:
    with Origin(lambda seen, wire: wire.respond(200, b"ok")) as proxy:
        where = proxy.url.replace("http://", "http://me:p%40ss@")
        client = Http(environment={"HTTP_PROXY": where})
        assert get(client, "stream", "http://hub.example/x") == b"ok"
        client.close()
        (seen,) = proxy.seen
        assert seen.target == "http://hub.example/x"
        assert seen.headers["proxy-authorization"] == "Basic bWU6cEBzcw=="


@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("when", ["before", "no answer", "mid body"])
def test_a_request_can_be_aborted_at_any_stage(when: str, *, tls: bool) -> None:
    context, ca_pem = tls_context_and_ca()

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> str:
        if when == "mid body":
            wire.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n12345")
        reached.set()
        wire.wait_for_hangup()
        return HANG_UP

    def abort() -> None:
        reached.wait()
        open_request.abort()

    def send_request() -> None:
        stream = client.stream(origin.url, open_request=open_request)
        try:
            read_all(stream)
        finally:
            stream.close()

    reached = threading.Event()
    client = Http(ca_pem=ca_pem, environment={})
    open_request = OpenRequest()
    if when == "before":
        open_request.abort()
    with Origin(handler, tls=context if tls else None) as origin:
        watchdog = threading.Thread(target=abort)
        watchdog.start()
        with pytest.raises(TransportError):
            send_request()
        reached.set()
        watchdog.join()
        assert open_request.aborted
    client.close()


def test_aborting_a_finished_request_has_no_effect(http: Http) -> None:
    with Origin(lambda seen, wire: wire.respond(200, b"ok")) as origin:
        open_request = OpenRequest()
        stream = http.stream(origin.url, open_request=open_request)
        assert read_all(stream) == b"ok"
        stream.close()
        open_request.abort()
        again = http.stream(origin.url, open_request=OpenRequest())
        assert read_all(again) == b"ok"
        again.close()
        assert origin.connections == 1


@call_and_stream
def test_a_request_is_repeated_if_the_server_closes_a_reused_connection(
    http: Http, via: str
) -> None:
    """The request succeeds on a new connection if the server hangs up on a kept-alive one.

    MinIO sometimes does so after a refusal, and any server closes idle connections.
    """

    def answer(seen: ReceivedRequest, wire: ResponseWriter) -> str | None:
        if len(origin.seen) == 2:
            return HANG_UP
        wire.respond(200, b"ok")
        return None

    with Origin(answer) as origin:
        assert [get(http, via, origin.url) for _ in range(2)] == [b"ok", b"ok"]
        assert origin.connections == 2


@call_and_stream
def test_a_request_is_not_repeated_if_the_server_closes_a_new_connection(
    http: Http, via: str
) -> None:
    with Origin(lambda seen, wire: HANG_UP) as origin:
        with pytest.raises(TransportError, match="a connection"):
            get(http, via, origin.url)
        assert len(origin.seen) == 1


@call_and_stream
def test_a_request_is_repeated_if_a_reused_tls_connection_was_reset(
    via: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request succeeds even if the reset comes just after the pool checked the connection."""
    context, ca_pem = tls_context_and_ca()
    taken = threading.Event()

    def answer(seen: ReceivedRequest, wire: ResponseWriter) -> str:
        wire.respond(200, b"ok")
        if len(origin.seen) == 1:
            wire._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            taken.wait(10)
        return HANG_UP

    def dropped(connection: Any) -> bool:
        taken.set()
        select.select([connection.sock], [], [], 10)
        return False

    monkeypatch.setattr("urllib3.connectionpool.is_connection_dropped", dropped)
    with (
        Origin(answer, tls=context) as origin,
        closing(Http(ca_pem=ca_pem, environment={})) as http,
    ):
        assert [get(http, via, origin.url) for _ in range(2)] == [b"ok", b"ok"]
