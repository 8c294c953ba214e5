"""The HTTP client over real sockets: bodies, redirects, credentials and failures."""

import gzip
import logging
import socket

import pytest

from gpustack_delivery.net.http import CredentialError, Http, TransportError
from gpustack_delivery.redaction import Token
from gpustack_delivery.version import build_version
from tests.unit.fakes import refusing_address
from tests.unit.net.helpers import (
    call_and_stream,
    get,
    read_all,
)
from tests.unit.origin import HANG_UP, Origin, ReceivedRequest, ResponseWriter

TOKEN = Token("hf_canary")
CONTENT = bytes(range(256)) * 1000


def test_call_returns_status_headers_and_body(http: Http) -> None:
    with Origin(lambda seen, wire: wire.respond(404, b"no", X_Error_Code="Gone")) as origin:
        response = http.call("GET", f"{origin.url}/x?y=1", token=TOKEN)
    assert response.status == 404
    assert response.body == b"no"
    assert response.headers["x-error-code"] == "Gone"
    (seen,) = origin.seen
    assert seen.method == "GET"
    assert seen.target == "/x?y=1"
    assert seen.headers["user-agent"].startswith(f"gpustack-delivery/{build_version()} ")
    assert "gpustack-operator" in seen.headers["user-agent"]
    assert seen.headers["authorization"] == "Bearer hf_canary"


def test_call_without_a_credential_sends_none(http: Http) -> None:
    with Origin(lambda seen, wire: wire.respond(200, Set_Cookie="a=b")) as origin:
        http.call("HEAD", origin.url)
        http.call("GET", origin.url)
    assert all("authorization" not in seen.headers for seen in origin.seen)
    assert all("cookie" not in seen.headers for seen in origin.seen)


def test_call_body_is_bounded_also_when_compressed(http: Http) -> None:
    bomb = gzip.compress(bytes(5 << 20))

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if seen.target == "/bomb":
            wire.respond(200, bomb, Content_Encoding="gzip")
        else:
            wire.respond(200, bytes(1 << 20))

    with Origin(handler) as origin:
        assert len(http.call("GET", origin.url, limit_bytes=1 << 20).body) == 1 << 20
        for target in ("/", "/bomb"):
            with pytest.raises(TransportError, match="a body over 0 MiB"):
                http.call("GET", origin.url + target, limit_bytes=(1 << 20) - 1)


def test_call_follows_redirects_unless_told_not_to(http: Http) -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if seen.target == "/here":
            wire.respond(302, Location="/there")
        else:
            wire.respond(200, b"there")

    with Origin(handler) as origin:
        assert http.call("GET", f"{origin.url}/here").url == f"{origin.url}/there"
        response = http.call("HEAD", f"{origin.url}/here", follow=False)
        assert response.status == 302
        assert response.url == f"{origin.url}/here"


@call_and_stream
def test_credential_stays_with_its_host(http: Http, via: str) -> None:
    """A redirect to another port is followed without the credential, and back without it too."""
    hub: Origin

    def elsewhere(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        wire.respond(307, Location=f"{hub.url}/end")

    def at_hub(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if seen.target == "/end":
            wire.respond(200, b"end")
        else:
            wire.respond(302, b"moved", Location=f"{other.url}/signed?secret=1")

    with Origin(at_hub) as hub, Origin(elsewhere) as other:
        assert get(http, via, f"{hub.url}/start", TOKEN) == b"end"
        carried = [seen.headers.get("authorization") for seen in hub.seen]
        assert carried == ["Bearer hf_canary", None]
        assert [seen.headers.get("authorization") for seen in other.seen] == [None]


def test_authorization_header_is_dropped_on_a_cross_host_redirect(http: Http) -> None:
    with Origin(lambda seen, wire: wire.respond(200, b"end")) as other:
        redirect = f"{other.url}/end"
        with Origin(lambda seen, wire: wire.respond(302, b"", Location=redirect)) as hub:
            http.call("GET", hub.url, headers={"Authorization": "Basic canary"})
        assert hub.seen[0].headers["authorization"] == "Basic canary"
        assert "authorization" not in other.seen[0].headers


def test_a_redirect_loop_fails(http: Http) -> None:
    with Origin(lambda seen, wire: wire.respond(302, Location="/again")) as origin:
        with pytest.raises(TransportError, match="too many redirects"):
            http.call("GET", origin.url)
        assert len(origin.seen) == 11
        with pytest.raises(TransportError, match="too many redirects"):
            http.stream(origin.url)


def test_stream_reads_a_declared_body_and_keeps_the_connection(http: Http) -> None:
    with Origin(lambda seen, wire: wire.respond(206, CONTENT, Content_Range="x")) as origin:
        for _ in range(3):
            stream = http.stream(origin.url, headers={"Range": "bytes=0-9"})
            assert stream.status == 206
            assert stream.delimited is True
            assert stream.headers["content-range"] == "x"
            assert read_all(stream) == CONTENT
            stream.close()
    assert origin.connections == 1
    assert origin.seen[0].headers["accept-encoding"] == "identity"
    assert origin.seen[0].headers["range"] == "bytes=0-9"


def test_stream_closed_early_discards_its_connection(http: Http) -> None:
    """The rest of an unread body must not be parsed as the next response."""
    with Origin(lambda seen, wire: wire.respond(200, CONTENT)) as origin:
        first = http.stream(origin.url)
        with memoryview(bytearray(10)) as view:
            assert first.read_into(view) > 0
        first.close()
        second = http.stream(origin.url)
        assert read_all(second) == CONTENT
        second.close()
    assert origin.connections == 2


def test_a_chunked_body_has_no_length_but_is_delimited(http: Http) -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        wire.respond(200, Content_Length="", Transfer_Encoding="chunked")
        for at in range(0, len(CONTENT), 100_000):
            piece = CONTENT[at : at + 100_000]
            wire.send(b"%x\r\n%b\r\n" % (len(piece), piece))
        wire.send(b"0\r\n\r\n")

    with Origin(handler) as origin:
        stream = http.stream(origin.url)
        assert stream.delimited is True
        assert read_all(stream) == CONTENT
        stream.close()


def test_a_body_that_ends_with_its_connection_is_not_delimited(http: Http) -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> str:
        wire.respond(200, CONTENT, Content_Length="")
        return HANG_UP

    with Origin(handler) as origin:
        stream = http.stream(origin.url)
        assert stream.delimited is False
        assert read_all(stream) == CONTENT
        stream.close()


@pytest.mark.parametrize(
    "broken",
    [
        b"Content-Length: 10\r\n\r\n12345",
        b"Transfer-Encoding: chunked\r\n\r\n5\r\n12345\r\n5\r\n12",
    ],
)
def test_body_that_ends_early_is_a_fault(http: Http, broken: bytes) -> None:
    """The bytes before the break are delivered, and then the read raises."""

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> str:
        wire.send(b"HTTP/1.1 200 OK\r\n" + broken)
        return HANG_UP

    with Origin(handler) as origin:
        stream = http.stream(origin.url)
        got = bytearray()
        with pytest.raises(TransportError, match=r"a body that ended early|a connection failure"):
            read_all(stream, into=got)
        stream.close()
    assert got.startswith(b"12345")


@call_and_stream
@pytest.mark.parametrize("response", [b"", b"no HTTP at all\r\n\r\n"])
def test_connection_errors_name_no_host_or_url(http: Http, via: str, response: bytes) -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> str:
        wire.send(response)
        return HANG_UP

    with Origin(handler) as origin, refusing_address() as address:
        for url, words in (
            (f"{origin.url}/secret?signature=canary", "a connection failure"),
            (f"http://{address}", "a connection that was refused"),
        ):
            with pytest.raises(TransportError) as caught:
                get(http, via, url)
            assert str(caught.value) == words
            assert "canary" not in caught.value.detail
            assert "127.0.0.1" not in str(caught.value)


@call_and_stream
def test_a_dns_failure_is_named(http: Http, via: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(TransportError, match=r"^a host name that cannot be resolved$"):
        get(http, via, "http://hub.example/x")


@pytest.mark.parametrize("value", ["with\nnewline", "with space", "snow\u2603", "tab\t"])
def test_an_invalid_token_is_never_sent(http: Http, value: str) -> None:
    with Origin(lambda seen, wire: wire.respond(200)) as origin:
        for via in ("call", "stream"):
            with pytest.raises(CredentialError) as caught:
                get(http, via, origin.url, Token(value))
            assert value not in f"{caught.value!s}{caught.value.detail}"
    assert origin.seen == []


def test_debug_logging_shows_no_signed_url(http: Http, caplog: pytest.LogCaptureFixture) -> None:
    with (
        caplog.at_level(logging.DEBUG),
        Origin(lambda seen, wire: wire.respond(200, b"ok")) as origin,
    ):
        for via in ("call", "stream"):
            get(http, via, f"{origin.url}/x?signature=canary")
    assert "canary" not in caplog.text


def test_an_idle_connection_is_used_before_a_discarded_one_is_replaced(http: Http) -> None:
    with Origin(lambda _, wire: wire.respond(200, bytes(8 << 20))) as origin:
        kept = http.stream(origin.url)
        discarded = http.stream(origin.url)
        read_all(kept)
        kept.close()
        discarded.close()
        read_all(http.stream(origin.url))
        assert origin.connections == 2
