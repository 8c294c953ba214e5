"""The API server reuses its connection to a webhook without changing the result of a call."""

import base64
import threading
from contextlib import closing

import pytest

from emulator.admission.calling import WebhookClient
from emulator.admission.connections import LIFETIME_SECONDS
from emulator.admission.review import WebhookError
from emulator.certificates import Authority, server_context
from emulator.clock import ManualClock
from emulator.http_server import Response, Server

AUTHORITY = Authority("webhooks")


def name_the_connection(request):
    if request.path == "/crash":
        return Response(body=lambda _: None)
    headers = [("Connection", "close")] if request.path == "/close" else []
    return Response(200, headers, str(threading.get_native_id()).encode())


@pytest.fixture
def server():
    tls = server_context(AUTHORITY.issue("webhook", ["127.0.0.1"]))
    with Server(name_the_connection, name="webhook", tls=tls) as running:
        yield running


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def call(server, clock):
    def post(path="/", authority=AUTHORITY):
        bundle = base64.b64encode(authority.certificate_pem.encode()).decode()
        return client.post({"url": server.url + path, "caBundle": bundle}, {}, 30)

    with closing(WebhookClient(None, None, clock)) as client:
        yield post


def test_a_connection_is_reused_until_its_lifetime_ends(call, clock):
    """The lifetime counts from the opening of the connection, and not from its last use."""
    first = call()
    clock.advance(LIFETIME_SECONDS - 1)
    assert call("/other") == first
    clock.advance(1)
    assert call() != first


def test_a_connection_that_the_server_closed_is_replaced(call, server):
    """The API server reconnects after a webhook sends `Connection: close` or restarts."""
    first = call("/close")
    second = call()
    server.stop()
    server.start()
    assert len({first, second, call()}) == 3


def test_a_kept_connection_hides_no_failure(call, server):
    """A wrong CA bundle, a crash and an outage each fail the very next call."""
    call()
    with pytest.raises(WebhookError, match="certificate"):
        call(authority=Authority("another"))
    call()
    with pytest.raises(WebhookError, match="EOF"):
        call("/crash")
    call()
    server.stop()
    with pytest.raises(WebhookError, match="connection refused"):
        call()
