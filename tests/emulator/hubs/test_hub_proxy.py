"""The forward proxy between real clients and the hub."""

import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest
import requests

from emulator.clock import ManualClock
from emulator.hubs import HuggingFaceHub, Proxy, Reset
from spec_tests.waiting import eventually
from tests.emulator.hubs.conftest import TIMEOUT_SECONDS, send

DATA = bytes(range(256)) * 4000


@pytest.fixture
def proxy(clock: ManualClock) -> Iterator[Proxy]:
    with Proxy(clock=clock) as running:
        yield running


@pytest.fixture
def session(proxy: Proxy) -> Iterator[requests.Session]:
    """Return a client that uses the proxy for everything."""
    with requests.Session() as client:
        client.trust_env = False
        client.proxies = {"http": proxy.url, "https": proxy.url}
        yield client


def test_plain_requests_are_forwarded(
    hub: HuggingFaceHub, proxy: Proxy, session: requests.Session
) -> None:
    """An http:// download goes through the proxy whole, redirects and ranges included."""
    hub.add_repository("org/model", {"model.bin": DATA})
    url = f"{hub.url}/org/model/resolve/main/model.bin"
    response = session.get(url, headers={"Range": "bytes=5-"}, timeout=TIMEOUT_SECONDS)
    assert response.status_code == 206
    assert response.content == DATA[5:]
    assert session.head(url, timeout=TIMEOUT_SECONDS).headers["X-Linked-Size"] == str(len(DATA))
    first, second, third = proxy.requests.entries()
    assert first.method == "GET"
    assert first.path == url
    assert first.status == 302
    assert second.path.startswith(hub.content_url)
    assert second.range == "bytes=5-"
    assert second.status == 206
    eventually(lambda: proxy.requests.in_flight == 0)
    assert second.sent_bytes == len(DATA) - 5
    assert third.method == "HEAD"
    assert "Signature" not in proxy.requests.dump()


def test_truncated_response_stays_truncated(
    hub: HuggingFaceHub, proxy: Proxy, session: requests.Session
) -> None:
    hub.add_repository("org/model", {"a.txt": DATA})
    hub.faults.add(Reset(offset=500_000))
    with pytest.raises((requests.ConnectionError, requests.exceptions.ChunkedEncodingError)):
        session.get(f"{hub.url}/org/model/resolve/main/a.txt", timeout=TIMEOUT_SECONDS)
    eventually(lambda: proxy.requests.in_flight == 0)


def test_an_unreachable_origin_gives_502_whether_forwarded_or_tunnelled(
    proxy: Proxy, session: requests.Session
) -> None:
    with socket.socket() as taken:  # bound and not listening: nobody else can take the port
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        response = session.get(f"http://127.0.0.1:{port}/", timeout=TIMEOUT_SECONDS)
        assert response.status_code == 502
        with pytest.raises(requests.exceptions.ProxyError):
            session.get(f"https://127.0.0.1:{port}/", timeout=TIMEOUT_SECONDS)
    assert [entry.status for entry in proxy.requests.entries()] == [502, 502]


def test_malformed_proxy_requests_are_rejected(proxy: Proxy) -> None:
    """A request without an absolute URL gets 400, and a CONNECT to an invalid port gets 502."""
    assert send(f"{proxy.url}/path").status == 400
    parts = urlsplit(proxy.url)
    with socket.create_connection((parts.hostname, parts.port), TIMEOUT_SECONDS) as sock:
        sock.sendall(b"CONNECT host:port HTTP/1.1\r\nHost: host\r\n\r\n")
        assert sock.recv(1000).startswith(b"HTTP/1.1 502 ")


def test_tunnels_end_with_the_proxy(hub: HuggingFaceHub, proxy: Proxy) -> None:
    """Stopping the proxy closes an open tunnel, and its log has the target and the bytes sent."""
    parts = urlsplit(proxy.url)
    target = urlsplit(hub.url).netloc
    with socket.create_connection((parts.hostname, parts.port), TIMEOUT_SECONDS) as sock:
        sock.sendall(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
        assert sock.recv(1000) == b"HTTP/1.1 200 Connection established\r\n\r\n"
        sock.sendall(b"GET /api/whoami-v2 HTTP/1.1\r\nHost: a\r\n\r\n")
        response = sock.recv(10_000)
        assert response.startswith(b"HTTP/1.1 401 ")
        proxy.stop()
        assert sock.recv(1000) == b""
    (entry,) = proxy.requests.entries()
    assert entry.path == target
    assert entry.status == 200
    eventually(lambda: entry.ended is not None)
    assert entry.sent_bytes == len(response)


def test_post_is_forwarded(hub: HuggingFaceHub, proxy: Proxy, session: requests.Session) -> None:
    """The proxy forwards a request with a body, and returns the hub's error response."""
    response = session.post(f"{hub.url}/api/models", data=b"body", timeout=TIMEOUT_SECONDS)
    assert response.status_code == 405
    assert proxy.requests.entries(method="POST")
