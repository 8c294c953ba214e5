"""The TCP relay: forwarding, cutting, holding and restoring."""

import hashlib
import http.client
import threading
import urllib.request
from collections.abc import Iterator

import pytest

from emulator.faults import Relay
from emulator.http_server import Request, Response, Server
from spec_tests.waiting import eventually

CONTENT = hashlib.sha256(b"seed").digest() * 65536  # 2 MiB


@pytest.fixture
def relay() -> Iterator[Relay]:
    """Yield a TCP relay in front of an HTTP server that responds with `CONTENT`."""

    def handle(request: Request) -> Response:
        # The large one does not fit into the buffers on its way.
        return Response(200, body=CONTENT * 16 if request.path == "/large" else CONTENT)

    with Server(handle, name="served") as server, Relay(("127.0.0.1", server.port)) as opened:
        yield opened


def _fetch(relay: Relay) -> bytes:
    host, port = relay.address
    with urllib.request.urlopen(f"http://{host}:{port}/", timeout=30) as response:
        content: bytes = response.read()
        return content


def test_concurrent_transfers_are_forwarded_and_counted(relay: Relay) -> None:
    got: list[bytes] = []
    threads = [threading.Thread(target=lambda: got.append(_fetch(relay))) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert got == [CONTENT] * 4
    assert relay.connections == 4
    assert relay.passed_bytes > 4 * len(CONTENT)


def test_a_relay_can_be_cut_after_a_number_of_bytes(relay: Relay) -> None:
    """The given number of bytes passes and then none, until the relay is restored."""
    relay.cut(after_bytes=100_000)
    with pytest.raises((http.client.HTTPException, OSError)):
        _fetch(relay)
    assert relay.passed_bytes == 100_000
    with pytest.raises((http.client.HTTPException, OSError)):
        _fetch(relay)
    assert relay.passed_bytes == 100_000
    relay.restore()
    assert _fetch(relay) == CONTENT


def test_cut_resets_open_connections(relay: Relay) -> None:
    """A transfer under way breaks at once."""
    host, port = relay.address
    with urllib.request.urlopen(f"http://{host}:{port}/large", timeout=30) as response:
        response.read(1000)
        relay.cut()
        with pytest.raises((http.client.HTTPException, OSError)):
            response.read()


def test_held_transfer_resumes(relay: Relay) -> None:
    relay.hold()
    got: list[bytes] = []
    thread = threading.Thread(target=lambda: got.append(_fetch(relay)))
    thread.start()
    eventually(lambda: relay.connections)
    assert relay.passed_bytes == 0
    assert got == []
    relay.restore()
    thread.join(30)
    assert got == [CONTENT]


def test_stop_releases_the_port(relay: Relay) -> None:
    """A stopped relay refuses connections, and a restarted one has the same address."""
    address = relay.address
    relay.stop()
    with pytest.raises(OSError, match="refused"):
        _fetch(relay)
    relay.start()
    assert relay.address == address
    assert _fetch(relay) == CONTENT


def test_an_unreachable_upstream_closes_the_connection() -> None:
    """A target that refuses looks like a broken connection, as through a load balancer."""
    with Server(lambda _: Response(), name="gone") as server:
        port = server.port
    with Relay(("127.0.0.1", port)) as relay, pytest.raises((http.client.HTTPException, OSError)):
        _fetch(relay)
