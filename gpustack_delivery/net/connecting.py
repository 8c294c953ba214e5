"""TCP connections by Happy Eyeballs (RFC 8305).

A host often has an unreachable address, such as IPv6 on a node without an IPv6 route. So a further
address is tried in parallel every 250 ms, all within one timeout. Addresses that failed or lost the
race are tried last next time; the others keep the resolver's order, which spreads the load.
"""

import errno
import os
import select
import socket
import threading
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from math import inf
from typing import Any, Final, NamedTuple

from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.net.open_requests import OpenRequest, current_request

ATTEMPT_DELAY_SECONDS: Final = 0.25
_MAX_FAILED_ADDRESSES: Final = 256

_clock: Final = SystemClock()


class _Address(NamedTuple):
    family: int
    kind: int
    protocol: int
    sockaddr: Any


_Attempt = tuple[socket.socket, _Address]


def open_connection(
    address: tuple[str, int], seconds: float | None, options: Iterable[tuple[int, int, int]]
) -> tuple[socket.socket, Any]:
    """Return a TCP connection and its peer's address; the thread's `OpenRequest` can abort this.

    Args:
        address: host and port.
        seconds: the timeout for all of the host's addresses together.
        options: `setsockopt` arguments, applied before connecting.

    Raises:
        OSError: no address could be reached, or the request was aborted.
    """
    host = address[0].strip("[]")
    port = address[1]
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    addresses = [_Address(family, kind, number, where) for family, kind, number, _, where in found]
    race = _Race(tuple(options), current_request())
    try:
        connection, winner = race.run(_failed_addresses.last(_alternating(addresses)), seconds)
    finally:
        race.close()
    connection.settimeout(seconds)
    return connection, winner.sockaddr


def deprioritize(sockaddr: Any) -> None:
    """Try an address last from now on, because it accepted a connection and then timed out."""
    _failed_addresses.add(sockaddr)


class _Race:
    """Staggered parallel TCP connects to the addresses of one host; the first to succeed wins."""

    def __init__(
        self, options: Sequence[tuple[int, int, int]], open_request: OpenRequest | None
    ) -> None:
        self._options = options
        self._open_request = open_request
        self._running: dict[int, _Attempt] = {}
        self._poll = select.poll()
        self._failure: OSError | None = None

    def run(self, addresses: Sequence[_Address], seconds: float | None) -> _Attempt:
        """Connect to the addresses, and return the socket and address that succeeded first.

        Raises:
            OSError: all attempts failed or timed out.
        """
        deadline = inf if seconds is None else _clock.monotonic() + seconds
        waiting = list(addresses)
        while waiting or self._running:
            if waiting:
                self._start(waiting.pop(0))
            if not self._running:
                continue
            left = deadline - _clock.monotonic()
            if left <= 0:
                raise self._failure or TimeoutError("timed out")
            if waiting:
                left = min(left, ATTEMPT_DELAY_SECONDS)
            winner = self._wait(left)
            if winner:
                return winner
        raise self._failure or OSError("the name has no address")

    def close(self) -> None:
        """Close the sockets that are still connecting."""
        for connection, _ in self._running.values():
            connection.close()

    def _start(self, address: _Address) -> None:
        try:
            connection = socket.socket(address.family, address.kind, address.protocol)
        except OSError as error:  # a family that this kernel does not have
            self._failure = error
            return
        number = connection.fileno()
        self._running[number] = connection, address
        for option in self._options:
            connection.setsockopt(*option)
        connection.settimeout(0.0)
        self._track(*(running for running, _ in self._running.values()))
        self._poll.register(number, select.POLLOUT)
        error_number = connection.connect_ex(address.sockaddr)
        if error_number not in {0, errno.EINPROGRESS}:
            self._fail(number, error_number)

    def _wait(self, seconds: float) -> _Attempt | None:
        """Wait up to `seconds` for a connect to end; return its socket and address on success."""
        self._track(*(running for running, _ in self._running.values()))
        milliseconds = None if seconds == inf else seconds * 1000
        ended = self._poll.poll(milliseconds)
        for number, _ in ended:
            connection, address = self._running[number]
            self._track(connection)
            code = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code:
                self._fail(number, code)
                continue
            started = list(self._running)
            overtaken = started[: started.index(number)]
            _failed_addresses.add(*(self._running[other][1].sockaddr for other in overtaken))
            _failed_addresses.discard(address.sockaddr)
            return self._running.pop(number)
        return None

    def _fail(self, number: int, code: int) -> None:
        connection, address = self._running.pop(number)
        self._poll.unregister(number)
        connection.close()
        _failed_addresses.add(address.sockaddr)
        self._failure = OSError(code, os.strerror(code))

    def _track(self, *connections: socket.socket) -> None:
        """Register the sockets with the `OpenRequest`, so that it can abort them.

        Raises:
            OSError: the request was aborted.
        """
        if self._open_request is None:
            return
        self._open_request.wait_on(*connections)
        if self._open_request.aborted:
            # Not ECONNRESET, which urllib3 ignores to read the response anyway.
            raise OSError(errno.ECANCELED, "the request was aborted")


class _FailedAddresses:
    """The addresses to try last, because they failed or were slow. `_lock` guards them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._failed: dict[Any, None] = {}

    def last(self, addresses: Iterable[_Address]) -> list[_Address]:
        """Move the failed addresses to the end, the most recent failure last."""
        with self._lock:
            failed = {sockaddr: number for number, sockaddr in enumerate(self._failed, 1)}
        return sorted(addresses, key=lambda address: failed.get(address.sockaddr, 0))

    def add(self, *sockaddrs: Any) -> None:
        """Record failures, keeping only the most recent ones."""
        with self._lock:
            for sockaddr in sockaddrs:
                self._failed.pop(sockaddr, None)
                self._failed[sockaddr] = None
            for oldest in list(self._failed)[:-_MAX_FAILED_ADDRESSES]:
                del self._failed[oldest]

    def discard(self, sockaddr: Any) -> None:
        """Forget the failure of an address that has connected."""
        with self._lock:
            self._failed.pop(sockaddr, None)


_failed_addresses: Final = _FailedAddresses()


def _alternating(addresses: Sequence[_Address]) -> list[_Address]:
    """Interleave the address families, starting with that of the first address."""
    first = [each for each in addresses if each.family == addresses[0].family]
    others = [each for each in addresses if each.family != addresses[0].family]
    return [each for pair in zip_longest(first, others) for each in pair if each is not None]
