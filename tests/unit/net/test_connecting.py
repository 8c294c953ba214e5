"""Happy Eyeballs: connecting to a host with unreachable addresses."""

import errno
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from gpustack_delivery.net import connecting
from gpustack_delivery.net.connecting import open_connection
from gpustack_delivery.net.http import Http, TransportError
from gpustack_delivery.net.open_requests import OpenRequest, tracked_by

HOST = "hub.example"


class Host:
    """A fake DNS name whose addresses accept, refuse or drop connections."""

    def __init__(self, stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self._stack = stack
        self.addresses: list[tuple[str, int]] = []
        monkeypatch.setattr(socket, "getaddrinfo", self._resolve)

    def _resolve(self, *_: object, **__: object) -> list[tuple[object, ...]]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", place) for place in self.addresses]

    def closed(self) -> socket.socket:
        """Add an address that refuses connections until `listen` is called."""
        listener = self._stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        self.addresses.append(listener.getsockname())
        return listener

    def good(self) -> int:
        """Add an address that accepts connections; return its port."""
        self.closed().listen()
        return self.addresses[-1][1]

    def dead(self) -> None:
        """Add an address that drops connections, because its backlog is full."""
        self.closed().listen(0)
        for _ in range(4):
            filler = self._stack.enter_context(socket.socket())
            filler.settimeout(0.0)
            filler.connect_ex(self.addresses[-1])


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    """Yield a fake host without addresses, and clear the process's record of failed addresses."""
    monkeypatch.setattr(connecting, "_failed_addresses", connecting._FailedAddresses())
    with ExitStack() as stack:
        yield Host(stack, monkeypatch)


def connected_port(seconds: float | None = 60.0) -> int:
    """Connect to the fake host; return the port of the address that accepted."""
    connection, address = open_connection((HOST, 1), seconds, ())
    with connection:
        assert connection.getpeername() == address
    return int(address[1])


@pytest.mark.parametrize("seconds", [60.0, None])
def test_the_reachable_address_is_found_and_remembered(
    host: Host, seconds: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.dead()
    host.closed()
    host.dead()
    good = host.good()
    assert connected_port(seconds) == good
    monkeypatch.setattr(connecting, "ATTEMPT_DELAY_SECONDS", 3600.0)
    assert connected_port(seconds) == good


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_address_that_timed_out_is_tried_last(host: Host, scheme: str) -> None:
    """After a request times out, the next connection goes to the host's other IP address.

    Some firewalls accept a connection and then drop its traffic.
    """
    mute = [host.good(), host.good()]
    http = Http(environment={}, timeout_seconds=5)  # a busy machine must get as far as connecting
    for port in (*mute, *mute):
        with pytest.raises(TransportError, match="a timeout"):
            http.call("GET", f"{scheme}://{HOST}/")
        assert connected_port() != port
    http.close()


def test_a_failed_address_is_retried(host: Host) -> None:
    """A remembered failure only lowers an address's priority."""
    listener = host.closed()
    with pytest.raises(ConnectionRefusedError):
        connected_port()
    listener.listen()
    assert connected_port() == listener.getsockname()[1]


def test_address_families_are_interleaved() -> None:
    six = socket.AF_INET6
    four = socket.AF_INET
    found = [
        connecting._Address(family, 1, 6, place)
        for place, family in enumerate([six] * 3 + [four] * 2)
    ]
    assert [address.sockaddr for address in connecting._alternating(found)] == [0, 3, 1, 4, 2]


def test_all_addresses_share_one_timeout(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    times = iter([0.0, 0.0, 61.0])
    monkeypatch.setattr(connecting._clock, "monotonic", lambda: next(times))
    for _ in range(3):
        host.dead()
    host.good()
    with pytest.raises(TimeoutError):
        connected_port(60.0)


def test_a_refusal_is_reported_rather_than_a_timeout(host: Host) -> None:
    host.closed()
    host.dead()
    with pytest.raises(ConnectionRefusedError):
        connected_port(0.5)


def test_an_abort_ends_every_attempt(host: Host) -> None:
    host.dead()
    host.dead()
    open_request = OpenRequest()
    threading.Timer(0.5, open_request.abort).start()
    with tracked_by(open_request), pytest.raises(OSError, match="aborted") as caught:
        connected_port(None)
    assert caught.value.errno == errno.ECANCELED


def test_an_abort_ends_the_attempt_that_outlives_a_refused_one(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An abort ends a hanging connect to one IP address after the host's other one has refused."""
    host.dead()
    host.closed()
    open_request = OpenRequest()
    fail = connecting._Race._fail

    def fail_and_abort(race: Any, number: int, code: int) -> None:
        fail(race, number, code)
        open_request.abort()

    monkeypatch.setattr(connecting._Race, "_fail", fail_and_abort)
    with tracked_by(open_request), pytest.raises(OSError, match="aborted"):
        connected_port(10.0)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_connection_that_is_reset_at_once_is_closed(
    host: Host, scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stopping server resets its backlog; `getpeername` then fails, and no socket may leak."""
    listener = host.closed()
    listener.listen()
    made: list[socket.socket] = []

    def reset(race: Any) -> None:
        listener.close()
        select.select(made, [], [], 60)

    monkeypatch.setattr(
        connecting._Race, "_track", lambda _, *connections: made.extend(connections)
    )
    monkeypatch.setattr(connecting._Race, "close", reset)
    with closing(Http(environment={})) as http, pytest.raises(TransportError):
        http.call("GET", f"{scheme}://{HOST}/")
    assert {connection.fileno() for connection in made} == {-1}
